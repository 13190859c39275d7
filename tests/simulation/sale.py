"""The sale workload: a constant stream of reservations on three slow nodes, with one large and hot pool.

The load is open-loop: calls arrive at their rate, however slowly they are answered. The costs are those of a small
machine, so that a few hundred calls overload it and a run needs little real time.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Final, NamedTuple

import msgspec

from actorkit import Event, PersistentActor, State, SystemSettings, applies, atomically, command
from actorkit._base.ids import PersistenceId
from actorkit.errors import CallError
from actorkit.persistence.settings import PersistenceSettings
from actorkit.testing.simulation import CpuSettings, NodeSettings, World, spend_cpu
from actorkit.testing.simulation.node import Node
from actorkit.testing.simulation.randomness import stream
from tests.support.tuning import tuned
from tests.support.watching import never_watching

__all__ = ["Attempt", "Sale", "peak_rate"]

_CPU: Final = CpuSettings(turn_s=0.000_2, callback_s=0.000_2)
_RESERVE_S: Final = 0.018
_STOCKINGS: Final = 25
_BLOCKS_PER_STOCKING: Final = 2
_BLOCK_BYTES: Final = 120_000
_BLOCK_PARTS: Final = 120
_BLOCK_S: Final = 0.04
"""Loading the hot pool's 6 MB takes 2 s of CPU time, as 150,000 reservations do on 0.4 of a real core."""

_HOT: Final = "hot"
_HOT_ID: Final = PersistenceId("sale-pool", _HOT)
_HOT_SHARE: Final = 0.3
_SMALL_POOLS: Final = 12
_TRANSACTION_SHARE: Final = 0.1
_PEAK_CALLERS: Final = 24
_PEAK_S: Final = 6.0
_PROMPT_S: Final = 1.0
"""A call that takes longer has waited in a backlog."""
_POLL_S: Final = 0.1


class Stocked(Event, name="stocked"):
    texts: list[str]


class Reserved(Event, name="reserved"):
    pass


class Block(msgspec.Struct, frozen=True):
    """Stands for thousands of earlier reservations. It costs time to load, from a snapshot as from an event."""

    text: str
    numbers: tuple[int, ...]
    """The library counts a state's parts to decide whether it is large."""

    def __post_init__(self) -> None:
        spend_cpu(_BLOCK_S)


class Stock(State):
    blocks: list[Block] = msgspec.field(default_factory=list)
    reserved: int = 0

    @applies(Stocked)
    def stocked(self, event: Stocked) -> None:
        for text in event.texts:
            self.blocks.append(Block(text, tuple(range(_BLOCK_PARTS))))

    @applies(Reserved)
    def add_reservation(self, event: Reserved) -> None:
        self.reserved += 1


class SalePool(PersistentActor[Stock, Stocked | Reserved], name="sale-pool"):
    @command
    def stock(self) -> None:
        self.emit(Stocked(["x" * _BLOCK_BYTES] * _BLOCKS_PER_STOCKING))

    @command
    def reserve(self) -> None:
        spend_cpu(_RESERVE_S)
        self.emit(Reserved())


_NODE: Final = NodeSettings(
    entities=[SalePool],
    shards=12,
    system=SystemSettings(
        persistence=tuned(
            PersistenceSettings,
            # The hot pool has a snapshot once it is stocked, and the small pools store some during the sale.
            snapshot_every_events=_STOCKINGS,
            # One ``Stocked`` stands for more events than a page holds by default.
            recovery_page_events=5,
        )
    ),
    cpu=_CPU,
)


class Attempt(NamedTuple):
    """One call and its outcome. Nobody retries it."""

    began_s: float
    ended_s: float
    error: CallError | None

    @property
    def took_s(self) -> float:
        return self.ended_s - self.began_s


class Sale:
    """One run of the workload. A story sets ``rate``, lets time pass, and does things to the ``world``."""

    def __init__(self, seed: int) -> None:
        self.world = World(seed, _NODE, nodes=3)
        self.rate = 0.0
        """The calls per second that arrive."""
        self.drained: set[str] = set()
        """The nodes that the load balancer has been told to avoid."""
        self.attempts: list[Attempt] = []
        self._random = stream(seed, "sale")
        self._clients = {
            node.name: self.world.client(f"to-{node.name}", nodes=[node.name]) for node in self.world.nodes
        }
        self._calls = 0
        self._waiting: dict[str, float] = {}
        """When each unanswered call began, oldest first."""
        self._troubled_s = 0.0
        """When the latest call ended that failed or was slow."""

    def run(self, story: Callable[[], Awaitable[None]]) -> None:
        """Stock the hot pool, run the story under load, and wait for the last outcomes."""

        async def main(world: World) -> None:
            await self._stock()
            async with asyncio.TaskGroup() as calls:
                arrivals = calls.create_task(self._arrive(calls))
                await story()
                arrivals.cancel()

        with never_watching():
            self.world.run(main)

    @property
    def now_s(self) -> float:
        return self.world.loop.now_s

    @property
    def hot_owner(self) -> Node:
        """The node on which the hot pool is active."""
        [owner] = [node for node in self.world.nodes if node.system and _HOT_ID in node.system.region.memory.here]
        return owner

    @property
    def is_at_rest(self) -> bool:
        """Whether all nodes are ready, and every shard is where it belongs."""
        for node in self.world.nodes:
            if node.system is None or node.system.ready is not None:
                return False
            if any(shard.direct != shard.belongs_here for shard in node.system.region.shards):
                return False
        return True

    def begun(self, from_s: float, until_s: float) -> list[Attempt]:
        return [each for each in self.attempts if from_s <= each.began_s < until_s]

    def goodput(self, from_s: float, until_s: float) -> float:
        """Return the successful calls per second that ended in this period."""
        ended = [each for each in self.attempts if from_s <= each.ended_s < until_s]
        return sum(each.error is None for each in ended) / (until_s - from_s)

    async def calm(self, *, for_s: float, within_s: float) -> float | None:
        """Wait for ``for_s`` in which the cluster is at rest, and every call succeeds promptly.

        Return when that period began, or ``None`` if none has begun within ``within_s``.
        """
        calm_from_s = self.now_s
        limit_s = self.now_s + within_s
        while calm_from_s <= limit_s:
            if self.now_s >= calm_from_s + for_s:
                return calm_from_s
            await asyncio.sleep(_POLL_S)
            oldest_s = next(iter(self._waiting.values()), self.now_s)
            if not self.is_at_rest or self.now_s - oldest_s > _PROMPT_S:
                self._troubled_s = self.now_s
            calm_from_s = max(calm_from_s, self._troubled_s)
        return None

    def timeline(self) -> str:
        """Describe the outcomes of the calls that began in each second, for the message of a failed test."""
        lines = [f"seed {self.world.seed}; {len(self._waiting)} calls have not ended and are left out"]
        for second in sorted({int(each.began_s) for each in self.attempts}):
            begun = self.begun(second, second + 1)
            errors = [each.error for each in begun if each.error is not None]
            slowest_s = max(each.took_s for each in begun)
            line = f"{second:3} s: {len(begun):3} calls, {len(errors):3} failed, slowest {slowest_s:.2f} s"
            if errors:
                line += f", such as {errors[-1]!r:.150}"
            lines.append(line)
        return "\n".join(lines)

    async def call(self) -> None:
        """Make one reservation, or two in a transaction, through a node that the load balancer sees as up."""
        self._calls += 1
        key = f"order-{self._calls}"
        nodes = self.world.nodes
        serving = [node for node in nodes if node.up and not node.left and node.name not in self.drained]
        client = self._clients[self._random.choice(serving or nodes).name]
        pool = client.get(SalePool, self._drawn_pool())
        self._waiting[key] = self.now_s
        try:
            if self._random.random() < _TRANSACTION_SHARE:
                other = client.get(SalePool, self._drawn_pool())
                await atomically(pool.reserve(), other.reserve(), idempotency_key=key)
            else:
                await pool.reserve.options(idempotency_key=key)()
        except CallError as error:
            self._ended(key, error)
        else:
            self._ended(key, None)

    def _ended(self, key: str, error: CallError | None) -> None:
        attempt = Attempt(self._waiting.pop(key), self.now_s, error)
        self.attempts.append(attempt)
        if error is not None or attempt.took_s > _PROMPT_S:
            self._troubled_s = self.now_s

    def _drawn_pool(self) -> str:
        if self._random.random() < _HOT_SHARE:
            return _HOT
        return f"small-{self._random.randrange(_SMALL_POOLS)}"

    async def _stock(self) -> None:
        # The shards reach their owners first, so that the hot pool does not move before the story begins.
        await asyncio.sleep(2)
        hot = self._clients["node-1"].get(SalePool, _HOT)
        for _ in range(_STOCKINGS):
            await hot.stock()
        while not await self.world.stored.load_snapshots(str(_HOT_ID)):
            await asyncio.sleep(_POLL_S)

    async def _arrive(self, calls: asyncio.TaskGroup) -> None:
        while True:
            if self.rate:
                calls.create_task(self.call())
                await asyncio.sleep(1 / self.rate)
            else:
                await asyncio.sleep(0.1)


@cache
def peak_rate(seed: int) -> float:
    """Return the calls per second that the cluster answers if each of many callers waits for its reply."""
    sale = Sale(seed)
    began_s = 0.0

    async def keep_calling() -> None:
        while sale.now_s < began_s + _PEAK_S:
            await sale.call()

    async def story() -> None:
        nonlocal began_s
        began_s = sale.now_s
        await asyncio.gather(*(keep_calling() for _ in range(_PEAK_CALLERS)))

    sale.run(story)
    return sale.goodput(began_s + 1, began_s + _PEAK_S)
