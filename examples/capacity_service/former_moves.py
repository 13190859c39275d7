"""The moves of 0.5.0, which stored idempotency keys cover."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from itertools import count
from typing import TYPE_CHECKING, Any

from actorkit import ActorSystem, PersistentActor, Rejected, command
from examples.capacity_service.answers import ReleaseAnswer, ReserveAnswer
from examples.capacity_service.domain import PoolEvent, PoolState, Terms, terms_of_move

__all__ = ["FormerCommands", "repeat_move"]


class OtherTerms(Rejected, code="other-terms"):
    """A move has stated wrong ``Terms``. The details have the right ones."""


class FormerCommands(PersistentActor[PoolState, PoolEvent]):
    """The base class of ``Pool``."""

    if TYPE_CHECKING:
        check_exists: Any

        def _grant(self, quantity: int, part: str | None, expires_at: datetime | None = None) -> ReserveAnswer: ...
        def _release(self, part: str, quantity: int | None, moved_to: str | None = None) -> ReleaseAnswer: ...

    @command
    def move_out(self, part: str, quantity: int | None, terms: Terms) -> ReleaseAnswer:
        """The ``depart`` of release 0.5."""
        check_terms(self.state, self.entity_id, part, quantity, terms, self.context.now)
        return self._release(part, None)

    @command
    def move_in(self, terms: Terms) -> ReserveAnswer:
        """The ``arrive`` of release 0.5."""
        return self._grant(terms.quantity, None, terms.expires_at)


def check_terms(state: PoolState, pool_id: str, part: str, quantity: int | None, terms: Terms, now: datetime) -> None:
    """Reject a move that states other terms than ``terms_of_move``."""
    right = terms_of_move(state, pool_id, part, quantity, now)
    if terms != right:
        raise OtherTerms("repeat the move with these terms", quantity=right.quantity, expires_at=right.expires_at)


async def repeat_move(
    system: ActorSystem,
    source: FormerCommands,
    target: FormerCommands,
    part: str,
    quantity: int | None,
    *,
    key: str,
    left_s: Callable[[], float],
) -> tuple[ReleaseAnswer, ReserveAnswer]:
    """Make the calls of a move of 0.5.0. Each attempt has a numbered key, under which its ``OtherTerms`` are stored."""
    terms = Terms(quantity or 1, expires_at=None)
    attempts = count()
    while True:
        deadline_s = left_s()
        try:
            _, released, answer = await system.atomically(
                target.check_exists(),
                source.move_out(part, quantity, terms),
                target.move_in(terms),
                idempotency_key=f"{key.removesuffix(':0')}:{next(attempts)}",
                deadline_s=deadline_s,
            )
        except OtherTerms as rejection:
            terms = Terms(**rejection.details)
        else:
            return released, answer
