"""Changes a reservation: one command for another quantity, and a transaction for another pool.

The target pool needs the reservation's terms, but a call in a transaction cannot use the reply of another. So a move
takes two attempts. The source pool rejects the first with a ``Plan``: the terms and the new id. The second attempt
brings the plan to both pools, and the source checks that the terms still hold.

The plan travels in the calls' context, because an idempotency key covers all arguments. The key thus covers only the
client's request, and a retry gets the first result even if the terms have changed since. Only that result is stored, so
a move that was not executed leaves its key free.
"""

from __future__ import annotations

import asyncio
from hashlib import sha256
from typing import NamedTuple

import actorkit
from actorkit import ActorSystem, IdempotencyKeyReused, Rejected
from actorkit.errors import Unavailable
from examples.capacity_service.answers import ReleaseAnswer, ReserveAnswer
from examples.capacity_service.domain import OtherTerms, PlanNeeded, Terms
from examples.capacity_service.entity import Pool
from examples.capacity_service.releases import has_nodes_before_0_6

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
    if to_pool_id is None or to_pool_id == pool_id:
        source = system.get(Pool, pool_id)
        resize = source.resize.options(idempotency_key=_attempt_key(pool_id, key, 0), deadline_s=deadline_s)
        answer = await resize(part, quantity)
        return Changed(answer, {pool_id: answer.version})

    move = _Move(system, pool_id, part, quantity, to_pool_id, key, asyncio.get_running_loop().time() + deadline_s)
    ways = [move.by_plan, move.as_release_0_5]
    if has_nodes_before_0_6(system):
        ways.reverse()
    try:
        released, answer = await ways[0]()
    except IdempotencyKeyReused:
        # Both ways begin under one key, and this may be the retry of a move that went the other way.
        released, answer = await ways[1]()
    return Changed(answer, {pool_id: released.version, to_pool_id: answer.version})


def is_from_target(rejection: Rejected) -> bool:
    """Return whether a rejection of ``change_reservation`` came from the target pool of a move."""
    return rejection.call_index in (0, 2)


class _Move(NamedTuple):
    """A client's request to move a reservation."""

    system: ActorSystem
    pool_id: str
    part: str
    quantity: int | None
    to_pool_id: str
    key: str | None
    end_s: float

    async def by_plan(self) -> tuple[ReleaseAnswer, ReserveAnswer]:
        source = self.system.get(Pool, self.pool_id)
        target = self.system.get(Pool, self.to_pool_id)
        plan = None
        while True:
            left_s = self._left_s()
            try:
                with actorkit.context(move=plan):
                    _, released, answer = await self.system.atomically(
                        target.check_exists(),  # This comes first, so that a mistyped pool does not use up the key.
                        source.depart(self.part, self.quantity, self.to_pool_id),
                        target.arrive(),
                        idempotency_key=_attempt_key(self.pool_id, self.key, 0),
                        deadline_s=left_s,
                    )
            except PlanNeeded as rejection:
                plan = rejection.details["plan"]
            else:
                return released, answer

    async def as_release_0_5(self) -> tuple[ReleaseAnswer, ReserveAnswer]:
        """Make the calls of release 0.5, which its nodes can run and its keys cover. They record no successor.

        The terms are arguments. So each attempt has a key of its own, under which its ``OtherTerms`` are stored.
        """
        source = self.system.get(Pool, self.pool_id)
        target = self.system.get(Pool, self.to_pool_id)
        terms = Terms(self.quantity or 1, expires_at=None)
        attempt = 0
        while True:
            left_s = self._left_s()
            try:
                _, released, answer = await self.system.atomically(
                    target.check_exists(),
                    source.move_out(self.part, self.quantity, terms),
                    target.move_in(terms),
                    idempotency_key=_attempt_key(self.pool_id, self.key, attempt),
                    deadline_s=left_s,
                )
            except OtherTerms as rejection:
                terms = Terms(**rejection.details)
            else:
                return released, answer
            attempt += 1

    def _left_s(self) -> float:
        left_s = self.end_s - asyncio.get_running_loop().time()
        if left_s <= 0:
            raise Unavailable(f"pool/{self.pool_id}", "the reservation was not moved before the deadline")
        return left_s


def _attempt_key(pool_id: str, key: str | None, attempt: int) -> str | None:
    """Scope a key to the source pool. The target stores it too, beside the keys of moves from other pools."""
    if key is None:
        return None
    digest = sha256(f"{pool_id}~{key}".encode()).hexdigest()
    return f"change:{digest}:{attempt}"
