"""Answers or finishes a move that release 0.5.0 has stored under an idempotency key."""

from collections.abc import Callable
from itertools import count

from actorkit import ActorSystem
from examples.capacity_service.answers import ReleaseAnswer, ReserveAnswer
from examples.capacity_service.domain import OtherTerms, Terms
from examples.capacity_service.entity import Pool

__all__ = ["repeat_move"]


async def repeat_move(
    system: ActorSystem,
    source: Pool,
    target: Pool,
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
