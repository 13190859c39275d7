"""Changes a reservation: one command for another quantity, expiry or slots, and a transaction for another pool.

The target pool needs the reservation's terms, but a call in a transaction cannot use the reply of another. So a move
takes two attempts. The source pool rejects the first with a ``Plan``: the terms and the new id. The second attempt
brings the plan to both pools, and the source checks that the terms still hold.

The plan travels in the calls' context, because an idempotency key covers all arguments. The key thus covers only the
client's request, and a retry gets the first result even if the terms have changed since. Only that result is stored, so
a move that was not executed leaves its key free.

``transact`` would need no plan, but its keys are apart from those of commands. A move and a change within one pool must
share their keys, so that a key with another body is refused.
"""

import asyncio
from hashlib import sha256
from typing import NamedTuple

import actorkit
from actorkit import ActorSystem, Rejected
from actorkit.errors import Unavailable
from examples.capacity_service.answers import ReserveAnswer
from examples.capacity_service.domain import PlanNeeded
from examples.capacity_service.entity import Pool
from examples.capacity_service.events import Slots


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
    hold_s: int | None = None,
    slots: Slots = (),
    key: str | None = None,
    deadline_s: float = 5.0,
) -> Changed:
    """Give a reservation another quantity, pool, expiry or slots. After a rejection, nothing has changed."""
    source = system.get(Pool, pool_id)
    key = _scoped_key(pool_id, key)
    if to_pool_id is None or to_pool_id == pool_id:
        answer = await source.resize.options(idempotency_key=key, deadline_s=deadline_s)(part, quantity, hold_s, slots)
        return Changed(answer, {pool_id: answer.version})

    target = system.get(Pool, to_pool_id)
    end_s = asyncio.get_running_loop().time() + deadline_s
    plan = None
    while True:
        attempt_s = _left_s(pool_id, end_s)
        try:
            with actorkit.context(move=plan):
                _, released, answer = await system.atomically(
                    target.check_exists(),  # This comes first, so that a mistyped pool does not use up the key.
                    source.depart(part, quantity, to_pool_id, hold_s),
                    target.arrive(slots),
                    idempotency_key=key,
                    deadline_s=attempt_s,
                )
        except PlanNeeded as rejection:
            plan = rejection.details["plan"]
            continue
        return Changed(answer, {pool_id: released.version, to_pool_id: answer.version})


def is_from_target(rejection: Rejected) -> bool:
    """Return whether a rejection of ``change_reservation`` came from the target pool of a move."""
    return rejection.call_index in (0, 2)


def _left_s(pool_id: str, end_s: float) -> float:
    left_s = end_s - asyncio.get_running_loop().time()
    if left_s <= 0:
        raise Unavailable(f"pool/{pool_id}", "the reservation was not moved before the deadline")
    return left_s


def _scoped_key(pool_id: str, key: str | None) -> str | None:
    """Scope a key to the source pool. The target stores it too, beside the keys of moves from other pools."""
    if key is None:
        return None
    digest = sha256(f"{pool_id}~{key}".encode()).hexdigest()
    # Stored keys end with ":0". Under any other key, a retry would move the reservation again.
    return f"change:{digest}:0"
