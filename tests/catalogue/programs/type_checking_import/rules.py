from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from . import Ledger


def bonus(ledger: "Ledger") -> int:
    return 5 if ledger.total > 200 else 0
