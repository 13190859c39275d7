"""The bank workload: clients run transactions, snapshots and ordinary calls on a few accounts, while things go wrong.

One account is the fee account, which takes part in most transactions. That role moves to another account every
second, so the nodes keep disagreeing on the order of the accounts.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any, ClassVar, Final, NamedTuple
from unittest.mock import patch

import msgspec

from actorkit import SystemSettings, atomically
from actorkit.errors import CallError, HandlerFailed, OutcomeUnknown, Rejected, Unavailable
from actorkit.journal.settings import WriterSettings
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.settings import PersistenceSettings
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing.checkers import Recorder, Violation
from actorkit.testing.clusters import SimulatedClient
from actorkit.testing.recorded_transact import RecordedTransact
from actorkit.testing.simulation import NodeSettings, World
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.store import StoreSettings
from actorkit.testing.simulation.trial import Trial
from actorkit.transactions.holds import Holds
from actorkit.transactions.order import KnownLevels
from actorkit.workflow.settings import WorkflowSettings
from tests.checkers.bounds import Reading
from tests.checkers.read_model import Seen, check_converged, read_published
from tests.simulation.accounts import Account, AccountModel, circulate, level_out
from tests.simulation.notes import notes_left
from tests.support.tuning import tuned

__all__ = ["IMPATIENT", "Bank", "BankLoad", "Leg", "Request"]

IMPATIENT: Final = "impatient"
"""The client whose deadlines are so short that its calls may fail without any fault."""

_ATTEMPTS_MAX: Final = 6
_FEE_ACCOUNT_FOR_S: Final = 1.0
_SERVED_AFTER_S: Final = 10.0
_QUIET_AFTER_S: Final = 30.0
_LONG_AFTER_S: Final = 12 * 3600


class BankLoad(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How much is asked of the bank, and of which nodes and store."""

    nodes: int = 3
    callers_nodes: int | None = None
    """How many of the first nodes get the calls of clients other than auditors. By default, all."""
    shards: int = 6
    accounts: int = 8
    clients: int = 4
    seconds: float = 4.0
    """How long the clients begin new requests."""
    think_max_s: float = 0.3
    """The longest pause between a client's requests. The other callers' pauses are multiples of it."""
    rush: int = 5
    """The number of transactions that pay the fee account at once, every now and then."""
    busy_from: int = 4
    """The calls in a second from which an entity is busy. A low number changes the order without a costly load."""
    is_disordered: bool = False
    """Whether each attempt takes its accounts in a random order, as if the nodes never agreed on the load."""
    auditors: int = 1
    """Clients that only take snapshots, each through one node whatever becomes of it."""
    audit_within_s: float = 5.0
    deciders: int = 0
    """Clients that use ``transact``. What they move depends on what they have read at other accounts."""
    runs: int = 2
    impatient: int = 1
    is_cramped: bool = False
    """Whether queues and caches are so small that entities are passivated, keys are looked up, and calls overflow."""
    store: StoreSettings = StoreSettings()

    @property
    def system(self) -> SystemSettings:
        if not self.is_cramped:
            return _ROOMY
        replace = msgspec.structs.replace
        # A node keeps twice ``entities_max``, and a transaction may need all accounts on one node.
        entities_max = self.accounts // 2 + 1
        return replace(
            _ROOMY,
            persistence=tuned(_ROOMY.persistence, snapshot_every_events=5, keys_in_memory=4, calls_max=12),
            writer=replace(_ROOMY.writer, queue_max_appends=4),
            sharding=replace(_ROOMY.sharding, entities_max=entities_max, passivate_after_s=0.2, deliveries_max=3),
        )


_ROOMY: Final = SystemSettings(
    persistence=tuned(PersistenceSettings, snapshot_every_events=20, recovery_page_events=30),
    writer=tuned(WriterSettings, append_timeout_s=3.0, close_timeout_s=2.0),
    sharding=tuned(
        ShardingSettings, drain_timeout_s=3.0, delivery_deadline_s=5.0, redelivery_first_s=0.2, due_poll_s=2.0
    ),
    readmodel=ReadModelSettings(flush_s=0.2, round_s=1.0),
    workflows=tuned(WorkflowSettings, call_deadline_s=3.0, retry_max_s=1.0, linger_s=0.5),
)


class Leg(NamedTuple):
    """One call of a request. ``more`` are the arguments after the tag."""

    id: str
    name: str
    more: tuple[Any, ...] = ()


class Request(NamedTuple):
    tag: str
    legs: list[Leg]
    key: str | None = None
    is_transaction: bool = True


class Bank:
    """One run of the workload. ``run`` it, then look at its attributes."""

    classes: ClassVar[Mapping[str, Any]] = {"a": Account}
    """The classes of the entities that clients call, by the first letter of their ids."""
    model: ClassVar[AccountModel] = AccountModel()

    def __init__(self, trial: Trial[BankLoad], *, repeat: str = "") -> None:
        load = self.load = trial.settings
        node = NodeSettings(entities=[*self.classes.values(), circulate.runs], shards=load.shards, system=load.system)
        self.world = World(trial.seed, node, nodes=load.nodes, plan=trial.plan, store=load.store, repeat=repeat)
        self.world.allow_errors(r"entity\.handler_failed .*injected")
        self.recorder = Recorder()
        self.runs: dict[str, list[str]] = {}
        """The accounts of each run of ``circulate``."""
        self.seen: list[Seen] = []
        self.readings: list[Reading] = []
        self.longest_hold_s = 0.0
        self.unfinished: list[Violation] = []
        """What was not served, delivered or stored long after the faults."""
        self._ids = [f"a{number}" for number in range(load.accounts)]
        self._keys: list[str] = []
        self._ends_s = 0.0
        self._counters: dict[str, object] = {}

    def run(self) -> None:
        add, remove, loop = Holds.add, Holds.remove, self.world.loop
        began_s: dict[object, float] = {}

        def added(holds: Holds, entity: Any, *args: Any) -> None:
            began_s[entity] = loop.now_s
            add(holds, entity, *args)

        def removed(holds: Holds, entity: Any) -> None:
            self.longest_hold_s = max(self.longest_hold_s, loop.now_s - began_s.pop(entity, loop.now_s))
            remove(holds, entity)

        random = stream(self.world.seed, "levels")
        level_of = (lambda *_: random.randrange(4)) if self.load.is_disordered else KnownLevels.of
        with (
            patch.object(KnownLevels, "of", level_of),
            patch("actorkit.transactions.order._BUSY_FROM", self.load.busy_from),
            patch.multiple(Holds, add=added, remove=removed),
        ):
            self.world.run(self._story)

    def counted(self, name: str) -> int:
        """Return the sum of one of the nodes' counters, over all their incarnations."""
        return sum(getattr(counters, name) for counters in self._counters.values())

    async def _story(self, world: World) -> None:
        load = self.load
        self._ends_s = world.loop.now_s + load.seconds
        looking = world.loop.create_task(self._look())
        await asyncio.gather(
            *(self._as(f"client-{n}", self._work) for n in range(load.clients)),
            *(self._as(IMPATIENT, self._hurry) for _ in range(load.impatient)),
            *(self._as(f"auditor-{n}", self._audit, node=n) for n in range(load.auditors)),
            *(self._decide(f"decider-{n}") for n in range(load.deciders)),
            self._as("rush", self._rush),
            self._as("runs", self._start_runs),
        )
        await world.healed()
        await self._as("last", self._served_again)
        looking.cancel()
        await self._come_to_rest()
        self.unfinished += await notes_left(world)

    async def _as(
        self, name: str, work: Callable[[list[SimulatedClient], Random], Coroutine[Any, Any, None]], node: int = -1
    ) -> None:
        """Run ``work`` with clients that prefer different nodes, or with one that knows only ``node``."""
        world, names = self.world, [each.name for each in self.world.nodes]
        usable = names[: self.load.callers_nodes]
        orders = [usable[n:] + usable[:n] for n in range(len(usable))] if node < 0 else [[names[node % len(names)]]]
        clients = [
            SimulatedClient(world.client(f"{name}.{n}", nodes=order), self.recorder, self._now_us)
            for n, order in enumerate(orders)
        ]
        await work(clients, stream(world.seed, f"{name}/work"))

    # ------------------------------------------------------------------------------------------------------ the clients

    async def _work(self, clients: list[SimulatedClient], random: Random) -> None:
        for number in count():
            if not await self._goes_on(random.random()):
                return
            request, way = self._drawn(f"{clients[0].name}-{number}", random), random.random()
            one, other = random.choice(clients), random.choice(clients)
            if request.key is not None and way < 0.1:
                await asyncio.gather(self._ask(one, request), self._ask(other, request))
                continue
            await self._ask(one, request)
            if request.key is not None and way < 0.2:
                await self._ask(other, request)

    async def _hurry(self, clients: list[SimulatedClient], random: Random) -> None:
        for number in count():
            if not await self._goes_on(2 * random.random()):
                return
            request = self._drawn(f"{IMPATIENT}-{number}", random)
            await self._ask(random.choice(clients), request, deadline_s=0.002 + 0.06 * random.random())

    async def _rush(self, clients: list[SimulatedClient], random: Random) -> None:
        asking: list[Awaitable[None]] = []
        while self.load.rush and await self._goes_on(3 * random.random()):
            client = random.choice(clients)
            for _ in range(self.load.rush):
                tag, cents = f"rush-{len(asking)}", random.choice([-1, 1])
                legs = [_move(self._fee_account, cents), _move(random.choice(self._ids), -cents)]
                request = Request(tag, random.sample(legs, 2), random.choice([tag, None]))
                asking.append(asyncio.ensure_future(self._ask(client, request)))
        await asyncio.gather(*asking)

    async def _audit(self, clients: list[SimulatedClient], random: Random) -> None:
        for number in count():
            if not await self._goes_on(random.random()):
                return
            ids = random.sample(self._ids, random.choice([2, 2, len(self._ids)]))
            request = Request(f"{clients[0].name}-{number}", [Leg(id, "look") for id in ids])
            with suppress(CallError):
                await self._attempt(clients[0], request, self.load.audit_within_s)

    async def _decide(self, name: str) -> None:
        random = stream(self.world.seed, f"{name}/work")
        for number in count():
            if not await self._goes_on(random.random()):
                return
            tag = f"{name}-{number}"
            read = random.sample(self._ids, min(len(self._ids), random.choice([1, 2, 2, 3])))
            moved = random.sample(self._ids, random.choice([0, 1, 1, 1, 2]))
            key = None
            if moved and random.random() < 0.5:
                key = tag
            await self._ask_to_level(self.world.nodes[: self.load.callers_nodes], name, (tag, read, moved), key, random)

    async def _ask_to_level(
        self, nodes: Sequence[Any], name: str, args: tuple[Any, ...], key: str | None, random: Random
    ) -> None:
        """Like ``_ask``, for ``level_out``. Each attempt goes to one of these nodes."""
        is_repeated = key is not None and random.random() < 0.2
        for attempt in range(_ATTEMPTS_MAX):
            try:
                await self._transact(random.choice(nodes), name, args, key)
            except Rejected:
                return
            except CallError as error:
                if key is None and isinstance(error, OutcomeUnknown):
                    return
                await self._sleep(0.01 * 3**attempt)
            else:
                if not is_repeated:
                    return
                is_repeated = False

    async def _transact(self, node: Any, name: str, args: tuple[Any, ...], key: str | None) -> None:
        if not node.up:
            raise Unavailable(node.name, "it is down")
        system = node.system

        async def work() -> None:
            anchor = None
            if key is not None:
                anchor = system.get(Account, args[2][0])
            recorded = RecordedTransact(system, self.recorder, name, self._now_us)
            await recorded.run(level_out, args, idempotency_key=key, anchor=anchor, deadline_s=None)

        task = asyncio.ensure_future(self.world.spawn(node.process, work(), name=name))
        # A crashed node never answers.
        await asyncio.wait([task], timeout=_SERVED_AFTER_S)
        if task.cancel() or task.cancelled() or isinstance(task.exception(), RuntimeError):
            raise OutcomeUnknown(node.name, "it has stopped")
        task.result()

    async def _start_runs(self, clients: list[SimulatedClient], random: Random) -> None:
        for number in range(self.load.runs):
            await self._sleep(self.load.seconds / self.load.runs * random.random())
            await self._start_run(clients, f"run-{number}", random)

    async def _start_run(self, clients: list[SimulatedClient], id: str, random: Random) -> None:
        ids = random.sample(self._ids, random.randint(2, min(4, len(self._ids))))
        self.runs[id] = ids
        while True:
            try:
                await random.choice(clients).get(circulate, id).start(ids)
                return
            except CallError:
                await self._sleep(0.2)

    @property
    def _fee_account(self) -> str:
        turn = int(self.world.loop.now_s / _FEE_ACCOUNT_FOR_S)
        return stream(self.world.seed, f"fee/{turn}").choice(self._ids)

    def _drawn(self, tag: str, random: Random) -> Request:
        kind, ids = random.random(), self._ids
        if kind < 0.2:
            legs = [self._drawn_leg(random.choice([self._fee_account, random.choice(ids)]), random)]
        else:
            chosen = random.sample(ids, min(len(ids), random.choice([1, 2, 2, 2, 2, 3, 3, 4, 5])))
            chosen += [self._fee_account] * (random.random() < 0.5)
            chosen += random.choices(chosen, k=random.choice([0, 0, 0, 1, 2]))
            random.shuffle(chosen)
            legs = [Leg(id, "look") if kind < 0.28 else self._drawn_leg(id, random) for id in chosen]
        key = None
        if any(leg.name != "look" for leg in legs) and random.random() < 0.6:
            key = random.choice(self._keys[-5:]) if self._keys and random.random() < 0.05 else tag
            self._keys.append(key)
        return Request(tag, legs, key, is_transaction=kind >= 0.2)

    def _drawn_leg(self, id: str, random: Random) -> Leg:
        name = random.choices(["move", "look", "touch", "tell", "close", "fail"], [78, 10, 3, 4, 3, 2])[0]
        if name == "move":
            then = random.choice(["", "", "", "", "check late", "tell", "remind"])
            return _move(id, random.randint(-30, 30), then, random.choice([id, *self._ids]))
        return Leg(id, name, (random.choice(self._ids),) if name == "tell" else ())

    async def _ask(self, client: SimulatedClient, request: Request, deadline_s: float | None = None) -> None:
        """Repeat a request for as long as that is safe, until its outcome is known or the client has had enough."""
        for attempt in range(_ATTEMPTS_MAX):
            try:
                await self._attempt(client, request, deadline_s)
            except Rejected, HandlerFailed:
                return
            except CallError as error:
                if request.key is None and isinstance(error, OutcomeUnknown):
                    return
                await self._sleep(0.01 * 3**attempt)
            else:
                return

    async def _attempt(self, client: SimulatedClient, request: Request, deadline_s: float | None) -> None:
        handlers = [getattr(client.get(self.classes[leg.id[0]], leg.id), leg.name) for leg in request.legs]
        arguments = [(f"{request.tag}.{n}", *leg.more) for n, leg in enumerate(request.legs)]
        if request.is_transaction:
            calls = [handler(*given) for handler, given in zip(handlers, arguments, strict=True)]
            await atomically(*calls, idempotency_key=request.key, deadline_s=deadline_s)
        else:
            await handlers[0].options(idempotency_key=request.key, deadline_s=deadline_s)(*arguments[0])

    async def _goes_on(self, pause: float) -> bool:
        await self._sleep(pause * self.load.think_max_s)
        return self.world.loop.now_s < self._ends_s

    async def _sleep(self, seconds: float) -> None:
        await self.world.sleep_until(self.world.loop.now_s + seconds)

    def _now_us(self) -> int:
        return int(self.world.loop.now_s * 1e6)

    # ------------------------------------------------------------------------------------------------------ the watcher

    async def _look(self) -> None:
        while True:
            await self._sleep(0.25)
            for node in self.world.nodes:
                system, at_us = node.system, self._now_us()
                if not node.up or system is None or system.ready == "it is stopping":
                    continue
                incarnation = f"{node.name}/{node.lives}"
                self._counters[incarnation] = system.counters
                self.seen += Seen.all_of(incarnation, system.view(Account.balance).partial().items(), at_us=at_us)
                entities = system.region.memory.here.values()
                self.readings += [
                    Reading(at_us, "entities", system.region.entities),
                    Reading(at_us, "calls that wait", max((len(each.waiting or ()) for each in entities), default=0)),
                ]

    # ----------------------------------------------------------------------------------------------- after the faults

    async def _served_again(self, clients: list[SimulatedClient], random: Random) -> None:
        """A transaction and then a snapshot of all accounts succeed before long."""
        healed_s = self.world.loop.now_s
        ends_s = healed_s + _SERVED_AFTER_S
        for request in (
            Request("last", [_move(id, 0) for id in self._ids], "last"),
            Request("last look", [Leg(id, "look") for id in self._ids]),
        ):
            while True:
                try:
                    await self._attempt(random.choice(clients), request, None)
                    break
                except CallError as error:
                    # A late append is a fault until it arrives, because the later ones of its shards wait for it.
                    if any(each.sent_s < healed_s for store in self.world.stores for each in store._open_requests):
                        ends_s = self.world.loop.now_s + _SERVED_AFTER_S
                    if self.world.loop.now_s > ends_s:
                        self.unfinished.append(Violation("H", "the accounts", f"they are not served again: {error}"))
                        return
                    await self._sleep(0.1)

    async def _come_to_rest(self) -> None:
        """Make every reminder due, whichever clock has set it, and wait until nothing is left to do."""
        world = self.world
        latest_us = max(node.clock.wall_us() for node in world.nodes)
        for node in world.nodes:
            node.clock.jump(_LONG_AFTER_S + (latest_us - node.clock.wall_us()) / 1e6)
        ends_s = world.loop.now_s + _QUIET_AFTER_S
        while (left := await self._left_to_do()) and world.loop.now_s < ends_s:
            await self._sleep(0.5)
        self.unfinished += left

    async def _left_to_do(self) -> list[Violation]:
        store = self.world.stored
        shards = range(store.shards)
        rows = await store.read_promises(shards, after=(-1, ""), limit=10)
        due = await store.read_due(shards, until_us=1 << 62, limit=10, skip=())
        left = [
            *(Violation("H", row.stream, "its promise is not fulfilled") for row in rows),
            *(Violation("H", each.stream, f"its outbox still has {each.name}") for each in due.items),
            *(Violation("H", "the runs", f"some are {phase}") for _, phase in await self._phases() if phase != "done"),
        ]
        if left:
            return left
        balances = await read_published(store, entity_type_of(Account), "balance")
        for node in self.world.nodes:
            if node.system is None or node.system.ready is not None:
                left.append(Violation("H", node.name, "it is not ready"))
            elif why := node.system.view(Account.balance).incomplete:
                left.append(Violation("H", node.name, why))
            else:
                left += check_converged(node.name, node.system.view(Account.balance).items(), balances)
        return left

    async def _phases(self) -> list[tuple[str, str]]:
        return [each for each, runs in (await self.world.stored.count_runs()).items() if runs]


def _move(id: str, cents: int, then: str = "", other: str = "") -> Leg:
    return Leg(id, "move", (cents, then, other))
