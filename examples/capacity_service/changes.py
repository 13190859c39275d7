"""Changes a reservation: one command for another quantity, and a transaction for another pool.

The target pool needs the reservation's terms, but a call in a transaction cannot use the reply of another. So the
transaction states the terms, and the source pool rejects it with the right ones if they differ. Reading the terms first
would break retries: a later read can differ, and the idempotency key would then be used with other arguments. A
rejection is stored with its key, so a retry repeats exactly the same attempts, and gets the first result.
"""

from __future__ import annotations

import asyncio
from hashlib import sha256
from typing import NamedTuple

from actorkit import ActorSystem, Rejected
from actorkit.errors import Unavailable
from examples.capacity_service.answers import ReserveAnswer
from examples.capacity_service.domain import OtherTerms, Terms
from examples.capacity_service.entity import Pool

__all__ = ["Changed", "change_reservation", "is_from_target"]


class Changed(NamedTuple):
    """The changed reservation, and the new version of each pool that took part."""

    answer: ReserveAnswer
    versions: dict[str, int]


async def change_reservation(
    system: ActorSystem,
    pool_id: str,
    part: str,
    *,
    quantity: int | None = None,
    to_pool_id: str | None = None,
    key: str | None = None,
    deadline_s: float = 5.0,
) -> Changed:
    """Give a reservation another quantity, another pool, or both. After a rejection, nothing has changed."""
    source = system.get(Pool, pool_id)
    if to_pool_id is None or to_pool_id == pool_id:
        resize = source.resize.options(idempotency_key=_attempt_key(pool_id, key, 0), deadline_s=deadline_s)
        answer = await resize(part, quantity)
        return Changed(answer, {pool_id: answer.version})

    target = system.get(Pool, to_pool_id)
    loop = asyncio.get_running_loop()
    end_s = loop.time() + deadline_s
    terms = Terms(quantity or 1, expires_at=None)
    attempt = 0
    while deadline_s > 0:
        try:
            _, released, answer = await system.atomically(
                target.check_exists(),  # This comes first, so that a mistyped pool does not use up the key.
                source.move_out(part, quantity, terms),
                target.move_in(terms),
                idempotency_key=_attempt_key(pool_id, key, attempt),
                deadline_s=deadline_s,
            )
        except OtherTerms as rejection:
            terms = Terms(**rejection.details)
        else:
            return Changed(answer, {pool_id: released.version, to_pool_id: answer.version})
        attempt += 1
        deadline_s = end_s - loop.time()
    raise Unavailable(f"pool/{pool_id}", "the reservation was not moved before the deadline")


def is_from_target(rejection: Rejected) -> bool:
    """Return whether a rejection of ``change_reservation`` came from the target pool of a move."""
    return rejection.call_index in (0, 2)


def _attempt_key(pool_id: str, key: str | None, attempt: int) -> str | None:
    """Scope a key to the source pool. The target stores it too, beside the keys of moves from other pools."""
    if key is None:
        return None
    digest = sha256(f"{pool_id}~{key}".encode()).hexdigest()
    return f"change:{digest}:{attempt}"
