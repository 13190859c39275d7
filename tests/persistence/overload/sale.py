"""A sale on three simulated nodes with a core each. Requests arrive at a fixed rate, through a round-robin balancer.

The cores are several times slower than real ones, so that a run needs few requests. The same seed gives the same run.
"""

import asyncio
import struct
from contextlib import ExitStack
from functools import partial
from math import inf
from unittest.mock import patch

import msgspec

from actorkit import Event, PersistentActor, State, SystemSettings, applies, atomically, command, published
from actorkit._base import program
from actorkit.cluster import ClusterSettings
from actorkit.errors import CallError, Overloaded
from actorkit.persistence.settings import PersistenceSettings
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.sharding.incoming import Incoming
from actorkit.sharding.router import Router
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing.simulation import CpuSettings, NodeSettings, World, spend_cpu
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.store import SimulatedStore, StoreConnection
from actorkit.testing.simulation.trace import WorldTrace
from tests.support.entity_classes import module_of
from tests.support.tuning import tuned
from tests.support.watching import never_watching

# Virtual CPU time. A refused request costs the first two.
PARSE_S = 0.0010
ANSWER_S = 0.0005
COMMAND_S = 0.0045
MESSAGE_S = 0.0007
COMMIT_S = 0.0015
VALUE_S = 0.0002
ACTIVATION_S = 0.004
BLOCK_S = 0.02
"""The hot pool has 100 blocks, so it loads in 2 s."""
CPU = CpuSettings(turn_s=0.0001, callback_s=0.0001)

POOLS = 800
DEADLINE_S = 5.0
SILENT_S = DEADLINE_S + 0.5
PROMPT_S = 1.0
PROCESS_START_S = 4.0
PEAK = {"sale": 233, "stays": 146}
"""The requests a second that three nodes of release 0.5.0 sustain. They are constants, so each design gets one load."""


class Created(Event, name="created"):
    pass


class Stocked(Event, name="stocked"):
    texts: list[str]


class Reserved(Event, name="reserved"):
    pass


class Block(msgspec.Struct, frozen=True):
    text: str
    numbers: tuple[int, ...]

    def __post_init__(self):
        spend_cpu(BLOCK_S)


class Shown(msgspec.Struct, frozen=True):
    reserved: int

    def __post_init__(self):
        spend_cpu(VALUE_S)


class Stock(State):
    blocks: list[Block] = msgspec.field(default_factory=list)
    reserved: int = 0

    @applies(Created)
    def created(self, event: Created) -> None:
        spend_cpu(ACTIVATION_S)

    @applies(Stocked)
    def stocked(self, event: Stocked) -> None:
        for text in event.texts:
            self.blocks.append(Block(text, tuple(range(60))))

    @applies(Reserved)
    def add_reservation(self, event: Reserved) -> None:
        self.reserved += 1


class SalePool(PersistentActor[Stock, Created | Stocked | Reserved], name="sale-pool"):
    @command
    def create(self) -> None:
        self.emit(Created())

    @command
    def stock(self) -> None:
        self.emit(Stocked(["x" * 60_000] * 4))

    @command
    def reserve(self, times: int = 1) -> None:
        spend_cpu(COMMAND_S * times)
        self.emit(Reserved())

    @published
    def availability(self) -> Shown:
        return Shown(self.state.reserved)


def with_changed_view():
    """Return the class of the next release. It is made on demand, because it has the name of the first."""

    class NextPool(SalePool, name="sale-pool"):
        @published
        def availability(self) -> Shown:
            return Shown(max(self.state.reserved, 0))

    return NextPool


def settings_of(cls, lease_s=3.0):
    system = SystemSettings(
        cluster=ClusterSettings(lease_s=lease_s),
        persistence=PersistenceSettings(snapshot_every_events=25),
        readmodel=ReadModelSettings(flush_s=0.05),  # As many values in a message as on cores five times as fast.
        sharding=tuned(ShardingSettings, handoffs_max=8),  # A quarter of the default, for a quarter of the shards.
    )
    return NodeSettings(entities=[cls], shards=64, system=system, cpu=CPU, restart_s=(3000, 3000))


def _without_examples(entity_classes, base):
    classes = entity_classes(base)
    return [cls for cls in classes if not module_of(cls).startswith(("examples.", "bench."))]


def _charged(method, seconds):
    def charged(*args):
        spend_cpu(seconds)
        return method(*args)

    return charged


class Request:
    """One attempt. It is also its own transport, which tells how long it has waited in the socket."""

    def __init__(self, sale, pools, key, *, retries=0, times=1, is_jam=False, then=None):
        self.sale = sale
        self.pools = pools
        self.key = key
        self.retries = retries
        self.times = times
        self.is_jam = is_jam
        self.then = then
        self.began_s = sale.now_s
        self.ended_s = inf
        self.outcome = "silent"
        self.why = ""
        self.node = None

    def get_extra_info(self, name):
        return self

    def getsockopt(self, *_):
        return struct.pack("=52xI", max(int(1000 * (self.sale.now_s - self.began_s)), 0))

    def is_closing(self):
        return False

    @property
    def took_s(self):
        return self.ended_s - self.began_s

    @property
    def failed(self):
        return self.outcome != "ok" or self.took_s > SILENT_S


class Sale:
    """With the mix ``sale``, 5 % of the requests book two pools. With ``stays``, 40 % book two to seven."""

    def __init__(self, seed, mix="sale", nodes=3, lease_s=3.0):
        self.mix = mix
        self.peak = PEAK[mix]
        self.world = World(seed, settings_of(SalePool, lease_s), nodes=nodes, lines_kept=0)
        self.loop = self.world.loop
        self.random = stream(seed, "sale")
        self.requests = []
        self.open = {}
        self.view_ages = []
        self.serving = list(self.world.nodes)
        self.classes = dict.fromkeys(self.serving, SalePool)
        self.load = 0.0
        """The rate of requests, as a share of the peak."""
        self.retries = 0
        self.retry_budget = None
        """If it is set, the callers share a ``RetryBudget``."""
        self.has_callers = False
        self.turn = 0
        self.slowness = {}
        """A factor for the CPU time of a node, by its name."""
        self.commit_s = 0.0
        self.append_s = 0.0
        self._journal_free_s = 0.0
        self._troubled_s = 0.0
        self._cost = 0.001  # The pools are created on fast cores.

    @property
    def now_s(self):
        return self.loop.now_s

    def run(self, story):
        """Run a story. It returns a function, whose result is returned once all requests have ended."""

        async def main(world):
            await asyncio.sleep(2)
            await world.spawn(world.nodes[0].process, self._create(world.nodes[0].system), name="create")
            while not await world.stored.load_snapshots("sale-pool/hot"):
                await asyncio.sleep(0.1)
            await asyncio.sleep(1)
            self._cost = 1.0
            self._arrive()
            self._watch()
            report = await story(self)
            self.load = 0
            await self.until(lambda: not self.open, SILENT_S)
            return report

        with self._costs(), never_watching():
            return self.world.run(main)()

    def _costs(self):
        spend = self.loop.spend
        append = StoreConnection.append

        def spend_slowly(seconds):
            spend(seconds * self._cost * self.slowness.get(self.loop.current.name, 1))

        async def append_as_on_postgresql(connection, batch):
            spend_cpu(COMMIT_S)
            await asyncio.sleep(0)
            self._journal_free_s = max(self._journal_free_s, self.now_s) + len(batch) * self.append_s
            await asyncio.sleep(self._journal_free_s - self.now_s + self.commit_s + 0.015)
            return await append(connection, batch)

        patches = ExitStack()
        for target, name, replacement in [
            (self.loop, "spend", spend_slowly),
            (StoreConnection, "append", append_as_on_postgresql),
            (Router, "_send", _charged(Router._send, MESSAGE_S)),
            (Incoming, "_take", _charged(Incoming._take, MESSAGE_S)),
            # Each further entity type changes the run, and the suite's other files import those of the examples.
            (program, "entity_classes", partial(_without_examples, program.entity_classes)),
            # The trace would only cost real time.
            (WorldTrace, "note", lambda self, line: None),
            (SimulatedStore, "_noted", lambda self, request, batch, results: results),
        ]:
            patches.enter_context(patch.object(target, name, replacement))
        return patches

    async def _create(self, system):
        await asyncio.gather(*(system.get(SalePool, f"p{number}").create() for number in range(POOLS)))
        await atomically(system.get(SalePool, "p0").reserve(), system.get(SalePool, "p1").reserve())
        for _ in range(25):
            await system.get(SalePool, "hot").stock()

    def owner(self, pool):
        return self.world.node(self.serving[0].system.owner_of(SalePool, pool).name)

    # ---------------------------------------------------------------------------------------------------------- callers

    def draw(self):
        """Return the pools of the next request. 30 % of all requests are for the hot pool."""
        if self.mix == "sale":
            if self.random.random() < 0.05:
                return list(dict.fromkeys([self._pool(0.3), self._pool(0.3)]))
            return [self._pool(0.3)]
        if self.random.random() < 0.4:
            first = self.random.randrange(POOLS)
            return [f"p{(first + night) % POOLS}" for night in range(self.random.choice([2, 2, 3, 3, 4, 5, 7]))]
        return [self._pool(0.5)]

    def _pool(self, hot_share):
        if self.random.random() < hot_share:
            return "hot"
        return f"p{self.random.randrange(POOLS)}"

    def _arrive(self):
        delay_s = 0.05
        if self.load:
            self.send(retries=self.retries)
            delay_s = self.random.expovariate(self.load * self.peak)
        self.loop.call_in(self.loop.world, delay_s, self._arrive)

    def send(self, pools=None, key=None, **options):
        request = Request(self, pools or self.draw(), key or f"k{len(self.requests)}", **options)
        self.turn += 1
        request.node = self.serving[self.turn % len(self.serving)]
        self.requests.append(request)
        self.open[request] = None
        self.loop.call_in(request.node.process, 0.0005, self._accept, request)

    def _accept(self, request):
        self.loop.create_task(self._serve(request, request.node.system), name="request")

    async def _serve(self, request, system):
        """Do what the capacity service's middleware and route do."""
        spend_cpu(PARSE_S)
        outcome = "ok"
        try:
            left_s = await system.admit(deadline_s=DEADLINE_S, transport=request)
            await asyncio.sleep(0)
            first, *others = [system.get(self.classes[request.node], pool) for pool in request.pools]
            if others:
                calls = [first.reserve(request.times), *(each.reserve() for each in others)]
                await atomically(*calls, idempotency_key=request.key, deadline_s=left_s)
            else:
                await first.reserve.options(idempotency_key=request.key, deadline_s=left_s)(request.times)
        except Overloaded as error:
            outcome = "refused"
            request.why = str(error)
        except CallError as error:
            outcome = "error"
            request.why = str(error)
        spend_cpu(ANSWER_S)
        self._end(request, outcome)

    def _end(self, request, outcome):
        if request not in self.open:
            return
        del self.open[request]
        request.ended_s = self.now_s
        request.outcome = outcome
        if request.failed or request.took_s > PROMPT_S:
            self._troubled_s = max(self._troubled_s, request.began_s)
        if self._may_retry(request):
            again = partial(self.send, request.pools, request.key, retries=request.retries - 1, then=request.then)
            self.loop.call_in(self.loop.world, 0.75 + self.random.random() / 2, again)
        elif request.then:
            self.loop.call_in(self.loop.world, 0.0005, request.then)

    def _may_retry(self, request):
        if not request.failed:
            if self.retry_budget is not None:
                self.retry_budget.succeeded()
            return False
        return request.retries > 0 and (self.retry_budget is None or self.retry_budget.allows_retry())

    def _watch(self):
        """Give up on silent requests, and sample the age of the views."""
        while self._oldest_open_s() < self.now_s - SILENT_S:
            self._end(next(iter(self.open)), "silent")
        for node in self.serving:
            age_s = inf
            if node.up:
                with self.loop.inside(node.process):
                    age_s = node.system.read_model_age_s
            self.view_ages.append((self.now_s, age_s))
        self.loop.call_in(self.loop.world, 0.1, self._watch)

    def _oldest_open_s(self):
        if not self.open:
            return inf
        return next(iter(self.open)).began_s

    def add_callers(self, count, **options):
        """Add callers who each send their next request when the last one has ended."""

        def call():
            if self.has_callers:
                self.send(then=call, **options)

        self.has_callers = True
        for number in range(count):
            self.loop.call_in(self.loop.world, number / self.peak / 2, call)

    # ------------------------------------------------------------------------------------------------------------ steps

    async def offer(self, load, seconds):
        """Offer a share of the peak for some time. Return when that began."""
        self.load = load
        began_s = self.now_s
        await asyncio.sleep(seconds)
        return began_s

    async def until(self, condition, within_s=200):
        limit_s = self.now_s + within_s
        while not condition() and self.now_s < limit_s:
            await asyncio.sleep(0.1)

    async def normal_after_s(self, load, within_s=25):
        """Return the time from now after which no new request has failed or taken over a second."""
        self.load = load
        began_s = self.now_s

        def is_calm():
            return min(self._oldest_open_s(), self.now_s) > max(self._troubled_s, began_s) + 2

        await self.until(is_calm, within_s)
        if not is_calm():
            return inf
        return max(self._troubled_s - began_s, 0)

    async def start(self, node, cls):
        await asyncio.sleep(PROCESS_START_S)
        self.classes[node] = cls
        node.start()
        await self.until(lambda: node.up and node.system.ready is None)
        self.serving.append(node)

    async def stop(self, node):
        self.serving.remove(node)
        await asyncio.sleep(0.5)
        node.leave()
        await self.until(lambda: not node.process.alive)

    # ---------------------------------------------------------------------------------------------------------- figures

    def begun(self, from_s, until_s=inf):
        return [each for each in self.requests if from_s <= each.began_s < until_s]

    def goodput(self, from_s, until_s):
        """Return the rate of answers, as a share of the peak."""
        good = sum(from_s <= each.ended_s < until_s and not each.failed for each in self.requests)
        return good / (until_s - from_s) / self.peak
