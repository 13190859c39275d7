"""What the tests of interleavings share: an entity that sends to another, one that uses its argument up, two owners."""

import asyncio
from collections.abc import Sequence
from typing import Any

from actorkit import ActorSystem, PersistentActor, command
from actorkit._base.ids import shard_of
from actorkit.journal.protocols import Append, Refused
from actorkit.journal.records import AppendResult
from tests.persistence.actors import Account, AccountState, Noted, Put, Taken
from tests.persistence.kit import Nodes, ScriptedJournal, Step

__all__ = ["SHARDS", "Batch", "Relay", "account_away_from", "answered_after", "pause", "refused_after", "two"]

SHARDS = 16


class Relay(PersistentActor[AccountState, Put | Taken | Noted], name="interleavings.relay"):
    """Has an account do what it does itself."""

    @command
    def put(self, amount: int) -> int:
        self.emit(Put(amount))
        return self.state.balance

    @command
    def relay(self, target: str, amount: int) -> int:
        self.emit(Put(amount))
        self.send(self.get(Account, target).put(amount, "relayed"))
        return self.state.balance

    @command
    def relay_by_balance(self, target: str, how_if_rich: str) -> str:
        """Sends something else, or to somebody else, where it is rich."""
        account = self.get(Account, target)
        if self.state.balance < 5:
            self.send(account.put(1))
        elif how_if_rich == "put":
            self.send(account.put(100))
        else:
            self.send(account.note("rich"))
        self.emit(Noted(f"{self.state.balance}"))
        return self.state.notes[-1]


class Batch(PersistentActor[AccountState, Put | Taken | Noted], name="interleavings.batch"):
    @command
    def put_all(self, amounts: list[int]) -> int:
        """Uses its argument up."""
        count = 0
        while amounts:
            self.emit(Put(amounts.pop()))
            count += 1
        return count


async def two(nodes: Nodes, **changes: Any) -> tuple[Any, Any, ScriptedJournal]:
    """Two systems that have one store and do not reach each other, and the first one's connection to it.

    The second one joins once the first is gone, and the other way round."""
    changes = {"deadline_default_s": 20, "shards": SHARDS, **changes}
    journal = nodes.journal()
    first = await nodes.start(journal, **changes)
    await first.served()
    second = await nodes.start(nodes.journal(journal.inner), **changes)
    return first, second, journal


async def pause(nodes: Nodes, *gone: ActorSystem) -> None:
    """Longer than a lease, as after a suspend: the lease clock has gone on and no timer has. For the others these are
    gone."""
    nodes.clock.lease_offset_s += 10
    for system in gone:
        await system.store.leave(system.clustering.cluster.owner)


def account_away_from(stream: str) -> str:
    """An account in another shard."""
    return next(f"t{n}" for n in range(100) if shard_of(f"account/t{n}", SHARDS) != shard_of(stream, SHARDS))


def answered_after(gate: asyncio.Event) -> Step:
    """It is stored at once, and the answer comes later."""

    async def step(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
        results: list[AppendResult] = await journal.inner.append(batch)
        await gate.wait()
        return results

    return step


def refused_after(gate: asyncio.Event) -> Step:
    async def step(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
        await gate.wait()
        return [Refused("too large")] * len(batch)

    return step
