"""Decides whether a node may form convoys, and turns their journal feature on when they are first needed.

The feature ``convoys`` locks release 0.8.0 out. So a journal that an earlier release has created gets it only when the
setting of that name asks for it, and a plain deploy can be rolled back.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

import structlog

from actorkit.errors import JournalError
from actorkit.journal.parts import parts_of
from actorkit.persistence.handling.services import EntityServices

_log = structlog.get_logger("actorkit.transactions")

_ASK_EVERY_S: Final = 10.0
"""Another node may turn the feature on, and the last node of an earlier release may leave."""


class ConvoyFeature:
    """Asks the journal in the background, and only while transactions would gain from convoys."""

    def __init__(self, services: EntityServices, *, has_guards: bool, answered: Callable[[], None]) -> None:
        self._services = services
        self._answered = answered
        store_knows_them = has_guards and services.store.capabilities.joins_appends
        self.is_possible = store_knows_them and services.settings.convoys is not False
        self.is_awaited = True
        """True until the first answer. A burst waits for it, because its transactions would be slow one by one."""
        self._ask_at_s = -inf
        self._has_warned = False

    @property
    def is_on(self) -> bool:
        """After a fail-over, each entity checks again that the journal has the feature."""
        return self._services.features.was_used("convoys")

    def may_be_used(self) -> bool:
        """Return whether a transaction that would gain from a convoy should wait for one."""
        if self.is_on:
            return True
        if self._services.loop.time() >= self._ask_at_s:
            self._ask_at_s = inf
            self._services.begin_task(self._ask(), "actorkit.transaction")
        return self.is_awaited

    async def _ask(self) -> None:
        services = self._services
        store = services.store
        try:
            is_wanted = services.settings.convoys or "convoys" in await store.features()
            if is_wanted or await parts_of(store).convoys_by_default():
                await services.features.turn_on("convoys")
            elif not self._has_warned:
                self._has_warned = True
                _log.warning(
                    "transaction.convoys_off",
                    why="Transactions wait for each other at several busy entities. In convoys they would share their "
                    "commits, but release 0.8.0 could no longer open the journal.",
                    remedy="Set PersistenceSettings.convoys (in a file, `convoys` under [persistence]) to true, "
                    "or to false to end this warning.",
                )
        except JournalError as error:
            _log.warning("journal.feature_unavailable", feature="convoys", why=str(error))
        finally:
            self._ask_at_s = services.loop.time() + _ASK_EVERY_S
            self.is_awaited = False
            self._answered()
