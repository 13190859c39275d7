"""Chooses between full and compact records for a new transaction.

The feature ``compact_transactions`` locks release 0.3.0 out. So a journal that already has that release's transactions
keeps their layout until the setting of that name asks for the change, and a plain deploy can be rolled back.
"""

from __future__ import annotations

from typing import Final

import structlog

from actorkit.errors import JournalError
from actorkit.persistence.handling.services import EntityServices
from actorkit.transactions.records import Layout

_log = structlog.get_logger("actorkit.transactions")

_COMPACT: Final = "compact_transactions"


class Layouts:
    """Turns compact records on in the background, so that no transaction waits for home or for an old member."""

    def __init__(self) -> None:
        self._is_asking = False
        self._has_warned = False

    def choose(self, services: EntityServices) -> Layout:
        if services.features.is_on(_COMPACT):
            return Layout.LISTING
        if services.settings.compact_transactions:
            if not self._is_asking and services.features.may_try(_COMPACT):
                self._is_asking = True
                services.begin_task(self._turn_on(services), "actorkit.transaction")
        elif not self._has_warned:
            self._has_warned = True
            _log.warning(
                "transaction.full_records",
                why="So that release 0.3.0 can open the journal, each entity of a transaction stores the replies of "
                "all others, even after their removal. To end that, set PersistenceSettings.compact_transactions.",
            )
        return Layout.FULL

    async def _turn_on(self, services: EntityServices) -> None:
        try:
            await services.features.turn_on(_COMPACT)
        except JournalError as error:
            # The next transaction asks again.
            if not self._has_warned:
                self._has_warned = True
                _log.warning("journal.feature_unavailable", feature=_COMPACT, why=str(error))
        finally:
            self._is_asking = False
