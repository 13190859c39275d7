"""Attachments let a command commit something besides events, messages and reminders.

The runtime does not know their meaning. A deletion attaches the new start of its stream (``stream_starts.py``), and a
workflow run attaches its row in the table of runs.
"""

from __future__ import annotations

import msgspec

from actorkit.journal.protocols import Append, Feature

__all__ = ["Attachment"]


class Attachment(msgspec.Struct, frozen=True, kw_only=True):
    """An addition to a decision, which is committed in the same append. Add one with ``Decision.attach``.

    A decision with an attachment is stored even if it has no events. An attachment supersedes earlier ones of its
    class, in its own decision and in the entity's earlier decisions.
    """

    feature: Feature | None = None
    """The journal feature that must be turned on before the append is stored, if any."""
    fails_without_feature: bool = False
    """True if the command fails when the journal rejects ``feature``. Otherwise its handler runs again."""
    discards_snapshots: bool = False
    """True if no snapshot of an earlier state may be stored after this append."""

    def add_to(self, append: Append) -> Append:
        """Return the append with this attachment's data in it. The base class has none, and only needs a feature."""
        return append
