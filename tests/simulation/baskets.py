"""The basket workload: the bank's clients want the same few entities at once, so that their transactions form convoys.

A basket has accounts, shelves and tills. Each of these classes undoes a member in another way. To search for longer:
``python -m actorkit.testing.simulation.command tests.simulation.baskets:BASKETS --seeds 10000 --cases found``.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Collection, Iterator, Sequence
from itertools import groupby
from random import Random
from typing import Any, ClassVar, Final
from unittest.mock import patch

from msgspec.structs import replace

from actorkit import Event, PersistentActor, Rejected, State, StateActor, SystemSettings, applies, command, query
from actorkit.journal.protocols import Recorded
from actorkit.journal.records import Promise
from actorkit.sharding.retention.latest_states import StateSweeper
from actorkit.testing.checkers import Operation, Violation, read_contents
from actorkit.testing.checkers.commits import Commits
from actorkit.testing.clusters import SimulatedClient
from actorkit.testing.simulation import CATALOGUE, Fault, FaultPlan, World
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.trial import Trial
from actorkit.transactions import convoy_participant, verifying
from actorkit.transactions.convoy import ConvoyMember
from actorkit.transactions.hops import Fate
from actorkit.transactions.promises import PromiseKeeper, all_promised
from actorkit.transactions.shares import transaction_id
from actorkit.transactions.verifying import verify_journal
from tests.simulation.accounts import CENTS_MAX, Account, AccountModel, Balance, OutOfBounds
from tests.simulation.bank import Bank, BankLoad, Leg, Request
from tests.simulation.bank_trials import BankSimulation
from tests.support.tuning import tuned
from tests.transactions.consumer import Consumer

__all__ = ["BASKETS", "BRIEF", "CALM_BASKETS", "CHECKOUTS", "KINDS", "BasketLoad", "Baskets", "rush_hour"]

KINDS: Final = (*(name for name, kind in CATALOGUE.items() if kind.in_swarm), "standby_outage", "store_failover")
_NODES: Final = ("node-1", "node-2", "node-3")
_LOSING_WRITES: Final = {"store_crash", "machine_crash", "sync_error", "store_failover"}
"""After these faults, the store may lack writes that were visible."""
_NEVER_S: Final = 1e9
_PRICES: Final = ("a-price", "az-price")
"""Accounts that checkouts read, and few baskets change. By their names, they come before and after the others."""

# ------------------------------------------------------------------------------------------------------- the entities


class NotNow(Rejected, code="tests.simulation.not-now", remembered=False):
    """Like ``OutOfBounds``, but a retry is decided anew."""


class Taken(Event, name="taken"):
    tag: str
    cents: int


class Count(State):
    cents: int = 0
    last: str = ""


class Stock(Count):
    @applies(Taken)
    def taken(self, event: Taken) -> None:
        self.cents += event.cents
        self.last = event.tag
        if event.cents % 3 == 0:
            # No undo log can reverse this. So a convoy undoes some members by their logs, and others by copies.
            {event.tag}.pop()


def _check_bounds(found: Balance, cents: int, is_remembered: bool) -> None:
    if abs(found[0] + cents) <= CENTS_MAX:
        return
    if is_remembered:
        raise OutOfBounds(found=found)
    raise NotNow(found=found)


class Shelf(PersistentActor[Stock, Taken], name="shelf"):
    """Its undo log is often incomplete. ``take`` is an account's ``move``, and rejects after its change."""

    @command
    def take(self, tag: str, cents: int, is_remembered: bool) -> Balance:
        found = self.state.cents, self.state.last
        self.emit(Taken(tag, cents))
        _check_bounds(found, cents, is_remembered)
        return found

    @command
    def touch(self, tag: str) -> Balance:
        return self.state.cents, self.state.last

    @command
    def fail(self, tag: str) -> Balance:
        self.emit(Taken(tag, 3))
        raise RuntimeError("injected: the handler fails")

    @query
    def look(self, tag: str) -> Balance:
        return self.state.cents, self.state.last


class Till(StateActor[Count], name="till"):
    """A shelf without events."""

    @command
    def take(self, tag: str, cents: int, is_remembered: bool) -> Balance:
        found = self.state.cents, self.state.last
        self.state.cents += cents
        self.state.last = tag
        _check_bounds(found, cents, is_remembered)
        return found

    @command
    def touch(self, tag: str) -> Balance:
        return self.state.cents, self.state.last

    @command
    def fail(self, tag: str) -> Balance:
        self.state.cents += 1
        raise RuntimeError("injected: the handler fails")

    @query
    def look(self, tag: str) -> Balance:
        return self.state.cents, self.state.last


class BasketModel(AccountModel):
    refusals_decided_anew = frozenset({NotNow.code})

    def step(self, state: Balance, operation: Operation) -> Collection[Balance]:
        if operation.name == "take":
            operation = replace(operation, name="move")
        return super().step(state, operation)


# ------------------------------------------------------------------------------------------------------- the workload


class BasketLoad(BankLoad, frozen=True, kw_only=True, omit_defaults=True):
    """``rush`` baskets arrive at one node at once, ``waves`` times and before each fault."""

    waves: int = 5
    lead_s: float = 0.05
    """A wave arrives up to this long before a fault, so that the fault finds its convoy at some step."""
    others: tuple[str, ...] = ("s0", "t0")
    """The ids of the shelves and tills."""
    hall: str = ""
    """An entity that is in most baskets."""
    sells_out: bool = False
    """Whether all baskets take from their entities, so that these end up rejecting every basket."""
    rejected: float = 0.05
    """The share of calls that are rejected in any state."""
    eventless: float = 0.15
    """The share of calls that are queries, or commands without an event."""
    unusual: float = 0.05
    """The share of calls that fail, delete their entity, or send a message."""
    checkouts: int = 0
    """The calls of ``transact`` in each wave. Most read a price, and each changes two accounts."""
    repriced: float = 0.1
    """With checkouts, the share of baskets that change a price, and of checkouts that a change races."""
    rushed_runs: int = 0
    """The runs that start with each wave. Each has two transactions."""
    batch_max_appends: int = 4096

    @property
    def system(self) -> SystemSettings:
        system = super().system
        return replace(system, writer=tuned(system.writer, batch_max_appends=self.batch_max_appends))


BRIEF: Final = BasketLoad(
    accounts=3, shards=12, seconds=0.3, waves=3, rush=12, clients=0, auditors=0, impatient=0, runs=0, unusual=0.0
)
"""Only a few waves."""
CHECKOUTS: Final = replace(BRIEF, rush=4, checkouts=8, repriced=0.3)


class Baskets(Bank):
    """One run of the workload. The readers of the journal add their violations to ``unfinished``."""

    classes: ClassVar = {"a": Account, "s": Shelf, "t": Till}
    model = BasketModel()
    load: BasketLoad

    def __init__(self, trial: Trial[BasketLoad], *, repeat: str = "") -> None:
        super().__init__(trial, repeat=repeat)
        self.situations = Counter[str]()
        """How often members have had each fate, and rows with several appends were recovered."""

    def run(self) -> None:
        submit = PromiseKeeper._submit
        decide = convoy_participant.fates_of

        def recovered(keeper: PromiseKeeper, promise: Promise, epoch: int) -> Any:
            if len(all_promised(promise.body)) > 1:
                self.situations["recovered row"] += 1
            return submit(keeper, promise, epoch)

        def decided(members: Sequence[ConvoyMember], *args: Any) -> Sequence[Fate]:
            fates = decide(members, *args)
            self.situations.update(map(_situation_of, members, fates))
            for member, fate in zip(members, fates, strict=True):
                if member.checked:
                    self.situations[f"checkout, {_situation_of(member, fate)}"] += 1
                if member.fence is not None:
                    self.situations[f"step, {fate.what}"] += 1
            return fates

        with (
            patch.object(PromiseKeeper, "_submit", recovered),
            patch.object(convoy_participant, "fates_of", decided),
            # The checkers need the earlier states of the tills.
            patch.object(StateSweeper, "_first_s", _NEVER_S),
            # Each check of the journal goes through its whole tables, which are made for millions of transactions.
            patch.object(verifying, "_SUMS", 1 << 14),
        ):
            super().run()

    async def _story(self, world: World) -> None:
        random = stream(world.seed, "projection")
        consumer = Consumer(world.stored, random.choice([3, 20, 200]))
        following = world.loop.create_task(self._follow(consumer, random))
        await super()._story(world)
        await following
        consumer.store = world.stored
        consumer.restart()
        while await consumer.step() or await consumer.step():
            pass
        self.unfinished += _check_projected(consumer.batches, Commits(await read_contents(world.stored)))
        await self._verify()

    async def _follow(self, consumer: Consumer, random: Random) -> None:
        """Project and verify while convoys are half stored. After a loss of writes, a projection would start anew."""
        may_lose_writes = any(fault.kind in _LOSING_WRITES for fault in self.world.plan.faults)
        for _ in range(40):
            await self._sleep(random.random() * self.load.seconds / 20)
            if random.random() < 0.05:
                await self._verify()
            if random.random() < 0.2:
                consumer.restart()
            while not may_lose_writes and await consumer.step() and not consumer.reader.waits_for:
                pass

    async def _verify(self) -> None:
        verified = await verify_journal(self.world.stored, lambda *_: None)
        self.unfinished += [Violation("verify", "the journal", fault) for fault in verified.survey.faults]

    async def _rush(self, clients: list[SimulatedClient], random: Random) -> None:
        load = self.load
        asking: list[Awaitable[None]] = []
        began_s = self.world.loop.now_s
        times_s = [load.seconds * random.random() for _ in range(load.waves)]
        times_s += [fault.start_s - load.lead_s * random.random() for fault in self.world.plan.faults]
        for wave, time_s in enumerate(sorted(times_s)):
            await self.world.sleep_until(began_s + time_s)
            client = random.choice(clients)
            node = self.world.nodes[clients.index(client)]
            for number in range(load.checkouts):
                asking.append(asyncio.ensure_future(self._check_out(node, f"checkout-{wave}-{number}", random)))
                if random.random() < load.repriced:
                    asking.append(asyncio.ensure_future(self._reprice(clients, f"price-{wave}-{number}", random)))
            for number in range(load.rushed_runs):
                starting = self._start_run(clients, f"run-{wave}-{number}", random)
                asking.append(asyncio.ensure_future(starting))
            for number in range(load.rush):
                request = self._drawn(f"rush-{wave}-{number}", random)
                deadline_s = None
                if load.impatient and random.random() < 0.1:
                    deadline_s = random.choice([0.01, 0.03, 0.15, 0.5])
                asking.append(asyncio.ensure_future(self._ask(client, request, deadline_s)))
                if request.key is not None and random.random() < 0.1:
                    asking.append(asyncio.ensure_future(self._ask(random.choice(clients), request)))
        await asyncio.gather(*asking)

    async def _check_out(self, node: Any, tag: str, random: Random) -> None:
        read = random.sample(_PRICES, random.choice([1, 1, 2]))
        if random.random() < 0.15:
            read.append(random.choice(self._ids))
        key = random.choice([tag, None])
        await self._ask_to_level([node], tag, (tag, read, random.sample(self._ids, 2)), key, random)

    async def _reprice(self, clients: list[SimulatedClient], tag: str, random: Random) -> None:
        """Change a price and an account from any node, while the convoy of a wave may be between the two."""
        await self._sleep(random.random() * self.load.lead_s)
        legs = [Leg(id, "move", (1, "", "")) for id in (random.choice(_PRICES), random.choice(self._ids))]
        await self._ask(random.choice(clients), Request(tag, legs))

    def _drawn(self, tag: str, random: Random) -> Request:
        ids = [*self._ids, *self.load.others]
        is_transaction = random.random() < 0.92
        chosen = random.sample(ids, min(len(ids), random.choice([1, 2, 2, 2, 3])))
        if self.load.hall and random.random() < 0.9:
            chosen.append(self.load.hall)
        if random.random() < 0.1:
            chosen.append(random.choice(chosen))
        random.shuffle(chosen)
        if not is_transaction:
            del chosen[1:]
        legs = [self._drawn_leg(id, random) for id in chosen]
        if self.load.checkouts and is_transaction and random.random() < self.load.repriced:
            legs.append(Leg(random.choice(_PRICES), "move", (random.choice([-1, 1]), "", "")))
        key = None
        if any(leg.name != "look" for leg in legs) and random.random() < 0.6:
            key = tag
            if self._keys and random.random() < 0.03:
                key = random.choice(self._keys[-5:])
            self._keys.append(key)
        return Request(tag, legs, key, is_transaction)

    def _drawn_leg(self, id: str, random: Random) -> Leg:
        load = self.load
        is_account = id in self._ids
        if random.random() < load.eventless:
            return Leg(id, random.choice(["look", "touch", "touch"]))
        cents = random.randint(-4, 4)
        if load.sells_out:
            cents = random.choice([-1, -2, -3])
        if random.random() < load.rejected:
            cents = 3 * CENTS_MAX + random.randrange(2)
        then = random.choice(["", "check late"])
        if random.random() < load.unusual:
            then = random.choice(["fail", "close", "tell", "remind"])
        if then == "fail" or (then == "close" and is_account):
            return Leg(id, then)
        if is_account:
            return Leg(id, "move", (cents, then, random.choice(self._ids)))
        return Leg(id, "take", (cents, random.random() < 0.5))


def _situation_of(member: ConvoyMember, fate: Fate) -> str:
    if fate.is_stale:
        return f"stale, {fate.what}"
    if fate.rejected is not None:
        return f"rejected, {fate.what}"
    if member.expects_rejection and fate.what == "again":
        return "passed against the expectation"
    return fate.what


def _check_projected(batches: list[list[Recorded]], commits: Commits) -> Iterator[Violation]:
    """The projection has each event once, and each transaction whole, at the versions that its handlers have seen.

    ``check_serializable`` has compared those versions with the model.
    """
    versions = Counter[str]()
    for batch in batches:
        for id, group in groupby(batch, transaction_id):
            places = {}
            if id:
                places = commits.transactions[id].places
            for name, place in places.items():
                if versions[name] != place.after:
                    what = f"it has seen version {place.after} of {name}, and is applied at {versions[name]}"
                    yield Violation("projection", id, what)
            for event in group:
                if event.sequence != versions[event.stream] + 1:
                    what = f"its event {event.sequence} is applied after {versions[event.stream]}"
                    yield Violation("projection", event.stream, what)
                versions[event.stream] = event.sequence
            if any(versions[name] < place.after + place.events for name, place in places.items()):
                yield Violation("projection", id, "its events are not applied together")
    for name, written in commits.by_stream.items():
        events = sum(commit.places[name].events for commit in written)
        if versions[name] != events:
            yield Violation("projection", name, f"{versions[name]} of its {events} events are applied")


# --------------------------------------------------------------------------------------------------------- the trials


def _load_of(random: Random) -> BasketLoad:
    seconds = random.choice([0.3, 0.6, 0.6, 3.0])
    others = random.choice([(), ("s0",), ("t0",), ("s0", "t0"), ("s0", "s1", "t0", "t1")])
    return BasketLoad(
        shards=random.choice([1, 3, 6, 12]),
        accounts=random.choice([2, 2, 3, 6]),
        others=others,
        hall=random.choice(["", "a0", *others[-2:]]),
        sells_out=random.random() < 0.25,
        rejected=random.choice([0.0, 0.03, 0.1]),
        eventless=random.choice([0.0, 0.15, 0.5]),
        unusual=random.choice([0.0, 0.03, 0.1]),
        seconds=seconds,
        think_max_s=seconds / 6,
        clients=random.choice([0, 4]),
        deciders=random.choice([0, 1]),
        auditors=random.choice([0, 1]),
        impatient=random.choice([0, 1]),
        runs=random.choice([0, 0, 1]),
        rush=random.choice([8, 12, 20]),
        busy_from=random.choice([2, 4, 32]),
        batch_max_appends=random.choice([2, 4096]),
        is_cramped=random.random() < 0.1,
        is_disordered=random.random() < 0.15,
        checkouts=random.choice([0, 0, 6, 10]),
        repriced=random.choice([0.0, 0.1]),
        rushed_runs=random.choice([0, 0, 0, 9]),
    )


def rush_hour(seed: int, kinds: Sequence[str]) -> Trial[BasketLoad]:
    """A short trial, in which faults of each of these kinds hit convoys that are under way."""
    random = stream(seed, "rush hour")
    load = _load_of(random)
    faults: list[Fault] = []
    for kind in kinds:
        for _ in range(random.randint(1, 3)):
            start_s = load.seconds * random.uniform(0.1, 1.0)
            # From one commit to longer than a hold, and longer than a lease.
            lasts_s = random.choice([0.005, 0.03, 0.03, 0.2, 0.2, 1.0, 2.3, 4.0]) * random.uniform(0.8, 1.2)
            target = ""
            if CATALOGUE[kind].hits == "node":
                target = random.choice(_NODES)
            faults.append(Fault(kind, round(start_s, 4), round(lasts_s, 4), target, round(random.random(), 3)))
    faults.sort(key=lambda fault: fault.start_s)
    return Trial(seed, load, FaultPlan(tuple(faults), max(fault.start_s + fault.duration_s for fault in faults)))


class BasketSimulation(BankSimulation):
    settings = BasketLoad
    workload = Baskets

    def trial(self, seed: int) -> Trial[BasketLoad]:
        random = stream(seed, "trial")
        if not self._is_calm:
            return rush_hour(seed, random.sample(KINDS, random.randint(1, 4)))
        # The callers' own nodes stay, because a node that stops fails its callers' new calls.
        load = replace(_load_of(random), callers_nodes=2, impatient=0, is_cramped=False, is_disordered=False)
        leave = Fault("leave", round(load.seconds * random.random(), 4), load.seconds / 3, "node-3")
        return Trial(seed, load, FaultPlan((leave,), leave.start_s + leave.duration_s))

    def repeat(self, seed: int) -> str:
        name = "BASKETS"
        if self._is_calm:
            name = "CALM_BASKETS"
        return f"python -m actorkit.testing.simulation.command {__name__}:{name} --first {seed} --seeds 1"


BASKETS = BasketSimulation()
CALM_BASKETS = BasketSimulation(is_calm=True)
