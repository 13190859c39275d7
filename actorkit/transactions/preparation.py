"""Turns on the journal's features for transactions.

``compact_transactions`` locks release 0.3.0 out. So a journal that already has that release's transactions keeps their
layout until the setting of that name asks for the change, and a plain deploy can be rolled back.
"""

from __future__ import annotations

from typing import Final

from actorkit.journal.records import Feature
from actorkit.persistence.services import EntityServices

COMPACT: Final[Feature] = "compact_transactions"


def is_prepared(services: EntityServices) -> bool:
    """Return True if a transaction that writes may run without a call of ``prepare``."""
    features = services.features
    if services.settings.compact_transactions and not features.is_on(COMPACT) and features.may_try(COMPACT):
        return False
    return features.is_on("transactions")


async def prepare(services: EntityServices) -> str:
    """Return "" if the journal can store transactions, or else its reason. Raises ``JournalError``."""
    if is_prepared(services):
        return ""
    used = await services.store.features()
    if "transactions" not in used or COMPACT in used or services.settings.compact_transactions:
        # This mark comes first, so that no node takes the journal for one of 0.3.0. Transactions work without it.
        await services.features.require(COMPACT)
    return await services.features.require("transactions")
