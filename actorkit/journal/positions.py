"""How both SQL engines pack a shard and a position in its log into the one column ``record.log``."""

from __future__ import annotations

from typing import Final

__all__ = ["POSITION_BITS", "POSITION_MASK"]

POSITION_BITS: Final = 40
"""``record.log`` is ``shard << 40 | position``."""

POSITION_MASK: Final = (1 << POSITION_BITS) - 1
