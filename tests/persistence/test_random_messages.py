"""Promises P1, P3, P4, P14 together: wallets that give to each other while anything fails; no cent is lost or made.

Each run prints its seed. ``ACTORKIT_SEEDS=1000`` tries more of them.
"""

import asyncio
import os
import random
from collections import defaultdict
from datetime import timedelta
from typing import Any, ClassVar

import pytest

from actorkit import (
    Event,
    OutcomeUnknown,
    Overloaded,
    PersistentActor,
    Rejected,
    State,
    Unavailable,
    applies,
    command,
    field,
    query,
)
from actorkit.errors import JournalUnavailable
from tests.persistence.faults import FAULTS, a_shard_is_fenced, partly_stored
from tests.persistence.interleaving import pause
from tests.persistence.kit import Nodes, ScriptedJournal, late

pytestmark = pytest.mark.thorough

SEEDS = range(int(os.environ.get("ACTORKIT_SEEDS", "20")))
IDS = [f"w{number}" for number in range(5)]
CENTS = 1_000


class Moved(Event, name="random.moved"):
    cents: int
    other: str
    note: str


class Kept(Event, name="random.kept"):
    """Put aside for a while."""

    cents: int


class Purse(State):
    cents: int = CENTS
    kept: int = 0
    got: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])
    gave: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])

    @applies(Moved)
    def moved(self, event: Moved) -> None:
        self.cents += event.cents
        (self.gave if event.cents < 0 else self.got).append((event.other, event.note))

    @applies(Kept)
    def keep(self, event: Kept) -> None:
        self.cents -= event.cents
        self.kept += event.cents


class Wallet(PersistentActor[Purse, Moved | Kept], name="random.wallet"):
    moody: ClassVar[random.Random | None] = None
    """Lets deposits fail now and then."""

    @command
    def give(self, to: str, cents: int, note: str) -> int:
        if cents > self.state.cents:
            raise Rejected("not enough")
        self.send(self.get(Wallet, to).deposit(self.entity_id, cents, note))
        self.emit(Moved(-cents, to, note))
        if note.endswith("0"):
            raise Rejected("after all not")
        return self.state.cents

    @command
    def deposit(self, source: str, cents: int, note: str) -> None:
        mood = 1.0 if Wallet.moody is None else Wallet.moody.random()
        if mood < 0.05:
            raise ZeroDivisionError("a bad day")
        self.emit(Moved(cents, source, note))
        if mood < 0.1:
            raise ZeroDivisionError("a bad day, found out late")

    @command
    def keep(self, cents: int, after_s: float) -> None:
        if cents > self.state.cents:
            raise Rejected("not enough")
        self.emit(Kept(cents))
        self.remind(self.context.new_id(), self.free(cents), after=timedelta(seconds=after_s))

    @command
    def free(self, cents: int) -> None:
        self.emit(Kept(-cents))

    @query
    def look(self) -> Purse:
        return self.state


@pytest.mark.verifies("P14")
@pytest.mark.long_cases("[4-9]", "??*")
@pytest.mark.parametrize("seed", SEEDS)
async def test_whatever_fails_every_message_and_reminder_acts_once_and_in_order(nodes: Nodes, seed: int) -> None:
    print(f"seed {seed}")
    rng = random.Random(seed)
    Wallet.moody = random.Random(seed + 1)
    journal = nodes.journal()
    changes: dict[str, Any] = {
        "shards": 3,
        "deadline_default_s": rng.choice([2.0, 10.0]),
        "batch_max_appends": rng.choice([1, 3, 100]),
        "snapshot_every_events": rng.choice([0, 2, 5]),
        "recovery_page_events": rng.choice([1, 3, 100]),
        "calls_max": rng.choice([5, 1000]),
        "keys_in_memory": rng.choice([1, 100]),
        "entities_max": rng.choice([2, 100]),
        "deliveries_max": rng.choice([1, 2, 100]),
        "delivery_deadline_s": rng.choice([1.0, 5.0]),
        "redelivery_max_s": 5.0,
        "due_poll_s": rng.choice([1.0, 10.0]),
    }
    system = await nodes.start(journal, **changes)
    await system.served()
    others: list[Any] = []
    tasks: list[asyncio.Future[Any]] = []
    arrivals: list[asyncio.Event] = []

    async def do(call: Any) -> None:
        try:
            await call
        except Rejected, Unavailable, Overloaded, OutcomeUnknown:
            return

    for step in range(80):
        if rng.random() < 0.1:
            fault: Any = rng.choice([*FAULTS, partly_stored, a_shard_is_fenced])
            if rng.random() < 0.2:
                arrivals.append(asyncio.Event())
                fault = late(arrivals[-1])
            journal.script.append(fault)
        if rng.random() < 0.05 and arrivals:
            rng.choice(arrivals).set()
        if rng.random() < 0.05:
            journal.reads_fail = rng.choice([None, JournalUnavailable("reads")])
            journal.leases_fail = rng.choice([None, None, JournalUnavailable("leases")])
        if rng.random() < 0.03:
            # Another process takes a shard over, and has its own wallets give.
            await pause(nodes, system, *others)
            others.append(await nodes.start(nodes.journal(journal.inner), **changes))
        who = rng.choice([system, system, system, *others])
        wallet = who.get(Wallet, rng.choice(IDS))
        if rng.random() < 0.2:
            tasks.append(asyncio.ensure_future(do(wallet.keep(rng.randrange(100), rng.choice([0.0, 1.0, 20.0])))))
        else:
            tasks.append(asyncio.ensure_future(do(wallet.give(rng.choice(IDS), rng.randrange(1, 100), f"{step}"))))
        if others and rng.random() < 0.1:
            await others.pop().stop()
        if rng.random() < 0.4:
            await asyncio.sleep(rng.choice([0, 0.001, 0.1, 1.0]))
    await asyncio.sleep(1)
    for arrival in arrivals:
        arrival.set()
    journal.reads_fail = journal.leases_fail = None
    for other in others:
        await other.stop()
    await asyncio.gather(*tasks)
    journal.script.clear()
    Wallet.moody = None
    await asyncio.sleep(60)
    await check(system, journal)
    await system.stop()
    journal = ScriptedJournal(journal.inner)
    fresh = await nodes.start(journal)
    await fresh.served()
    await asyncio.sleep(30)
    await check(fresh, journal)
    assert nodes.fatal == []


async def check(system: Any, journal: ScriptedJournal) -> None:
    purses = {id: await system.get(Wallet, id).look() for id in IDS}
    gave: dict[tuple[str, str], list[str]] = defaultdict(list)
    got: dict[tuple[str, str], list[str]] = defaultdict(list)
    for id, purse in purses.items():
        for other, note in purse.gave:
            gave[id, other].append(note)
        for other, note in purse.got:
            got[other, id].append(note)
    assert got == gave, "each once, in the order of sending"
    assert {id: purse.kept for id, purse in purses.items()} == dict.fromkeys(IDS, 0)
    assert sum(purse.cents for purse in purses.values()) == CENTS * len(IDS)
    due = await journal.inner.read_due(range(3), until_us=1 << 62, limit=100, skip=())
    assert due.items == []
