"""Three nodes, workers and an operator as simulated processes, and the invariants of the pool protocol."""

import asyncio
from collections import Counter
from contextlib import suppress
from unittest.mock import patch

# A module that is first imported inside a simulation would keep its guarded functions.
import actorkit.workers.service  # noqa: F401
from actorkit import Rejected, SystemSettings, Worker
from actorkit.errors import CallError, JournalError
from actorkit.testing.simulation import FaultPlan, NodeSettings, World
from actorkit.testing.simulation.node import Node
from actorkit.testing.simulation.store import StoreSettings
from actorkit.workers.entity import PoolEntity
from actorkit.workers.inline_slots import InlineSlots
from actorkit.workflow.settings import WorkflowSettings
from actorkit.workflow.storage.stored_state import stored_state
from tests.simulation.pool_messages import Messages
from tests.simulation.pool_program import ATTEMPTS, EACH_KEY, POOL, TOTAL, Start, key_of, seen, sp_run

SLOTS = 2
STREAM = f"actorkit.pool/{POOL}"
_SETTINGS = NodeSettings(
    entities=[sp_run.runs], shards=4, system=SystemSettings(workflows=WorkflowSettings(pools="workers"))
)


class ClientMachine(Node):
    _is_client = True


class WorkerMachine(ClientMachine):
    async def _live(self, process, system):
        self.worker = Worker(system, {POOL: SLOTS}, grace_s=2)
        await super()._live(process, system)
        if self.system is system:
            await self.worker.start()

    async def _stop(self, system, process):
        await self.worker.stop()
        await super()._stop(system, process)

    @property
    def placements(self):
        return self.worker._services[0]._placements


class PoolWorld(World):
    """Each failed assertion begins with the name of its invariant."""

    def __init__(
        self,
        seed: int = 1,
        plan: FaultPlan | None = None,
        *,
        workers: int = 1,
        meddling: float = 0,
        partitions: int = 1,
    ) -> None:
        store = StoreSettings(partitions=partitions)
        super().__init__(seed, _SETTINGS, nodes=3, store=store, plan=plan or FaultPlan(), time_max_s=900)
        parts = _SETTINGS, seed, self.store, self.network, self.trace, self.stores[1:]
        self.owners = list(self.nodes)
        self.workers = [WorkerMachine(f"worker-{n + 1}", *parts) for n in range(workers)]
        self.operator = ClientMachine("operator", *parts)
        self.nodes += [*self.workers, self.operator]
        self.messages = Messages(self, meddling)
        self.isolated: set[str] = set()
        """The workers that were cut off or frozen. Their attempts may overlap with later ones."""
        self.may_restart = False
        """True if a worker had a fault, so that attempts may start again."""
        self._has_wrong_clocks = any(each.kind == "wall_jump" for each in self.plan.faults)
        self._tokens: Counter[int] = Counter()
        self.allow_errors(r"workflow\.held run=sp_run/(hold|rewind|kill)")

    def play(self, scenario) -> None:
        """Run a scenario, and check the invariants."""
        start = InlineSlots.start

        def starting(slots, call, listener):
            self._tokens[listener.token] += 1
            return start(slots, call, listener)

        async def story(_):
            await scenario(self)
            await self.until(self._is_clean, "leak", within_s=45)

        seen.__init__()
        seen.machines = {each.name: each for each in self.workers}
        with self.messages.intercepted(), patch.object(InlineSlots, "start", starting):
            try:
                self.run(story)
            finally:
                for undo in seen.undos:
                    undo.close()
        assert not self.findings(), f"error: {self.findings()}"
        assert set(self._tokens.values()) <= {1}, "once: a placement has started twice"
        for each in seen.starts:
            self._check(each)

    # ------------------------------------------------------------------------------------------------------- scenarios

    async def call(self, id: str, action):
        """Await ``action(run)`` in the operator's process, and repeat it until it has an outcome."""

        async def act(system):
            return await action(system.get(sp_run, id), system)

        while True:
            if (system := self.operator.system) is not None:
                try:
                    async with asyncio.timeout(30):
                        return await self.spawn(self.operator.process, act(system), name="operator")
                except Rejected:
                    raise
                except CallError, JournalError, TimeoutError:
                    pass
            await asyncio.sleep(0.2)

    async def start(self, id: str, seconds: float) -> None:
        """Start a run. The id begins with the kind of run."""
        await self.call(id, lambda run, _: run.start(id.partition("-")[0], seconds))

    async def until(self, condition, what: str, within_s: float = 150) -> None:
        ends_s = max(self.loop.now_s, self.heal_at_s) + within_s
        while not await condition():
            assert self.loop.now_s < ends_s, f"{what}, at {self.loop.now_s:.1f} s"
            await asyncio.sleep(0.5)

    async def started(self, name: str, count: int = 1) -> Start:
        async def has_started():
            return len(seen.of(name)) >= count

        await self.until(has_started, f"stall: {name} does not start", 30)
        return seen.of(name)[count - 1]

    async def reaches(self, id: str, phase: str, within_s: float = 150) -> None:
        async def has_phase():
            row = await stored_state(self.stored, sp_run.runs, f"sp_run/{id}")
            return row.is_over if phase == "over" else row.phase == phase

        await self.until(has_phase, f"stall: {id} is not {phase}", within_s)

    async def finish(self, id: str, within_s: float = 150) -> None:
        """Wait for the end of a run, and check its result and parts."""

        async def read(run, _):
            return await run.result(), [part.value async for part in run.parts()]

        await self.reaches(id, "over", within_s=within_s)
        kind = id.partition("-")[0]
        try:
            found = await self.call(id, read)
        except Rejected as rejection:
            found = type(rejection).__name__
        parts = [[1, n] for n in range(4)] if kind == "parts" else []
        expected = {"cancel": "RunCancelled", "terminate": "RunTerminated"}.get(kind, (id, parts))
        assert found == expected, f"result: {id} has {found}"

    async def intervene(self, id: str) -> None:
        """Do to a run what its kind says. A repeated command may be rejected."""
        kind = id.partition("-")[0]
        if kind in ("hold", "rewind"):
            await self.reaches(id, "held")
            seen.fixed.add(id)
        actions = {
            "cancel": lambda run, _: run.cancel(),
            "terminate": lambda run, _: run.terminate(),
            "replace": lambda run, _: run.replace.options(idempotency_key="once")("plain", 1),
            "hold": lambda _, system: system.get(sp_run.runs, id).resume(),
            "rewind": lambda run, _: run.rewind("sp_undo#1"),
        }
        if kind in actions:
            with suppress(Rejected):
                await self.call(id, actions[kind])

    def owner(self, stream: str) -> Node:
        return next(each for each in self.owners if each.up and each.system.runner.region.shard_of(stream).epoch)

    async def pool(self):
        return await stored_state(self.stored, PoolEntity, STREAM)

    # ------------------------------------------------------------------------------------------------------ invariants

    async def _is_clean(self) -> bool:
        state = await self.pool()
        left = [state.waiting, state.placed, state.keys, *(each.is_running for each in seen.starts)]
        for runner in (each.system.runner for each in self.owners if each.up):
            left += [runner.services.workers.followers, runner.under_way]
        serving = [each.placements for each in self.workers if each.up and not each.left]
        for each in serving:
            left += [each.attempts, each.running, each.listed, each.returned, each.expired, each._ready]
        return not any(left) and len(state.workers) == len(serving)

    def _check(self, start: Start) -> None:
        name, same = start.name, seen.of(start.name)
        at = f"{name} on {start.process.name} at {start.at_s:.3f} s"
        assert sum(each.process is start.process for each in start.beside) < SLOTS, f"slots: {at}"
        # A timeout may stop a step just before its run moves to a node on which that timeout is not yet due.
        may_regain_time = name.startswith("timeout") and not name.endswith("undo") and self._has_wrong_clocks
        if not self.may_restart and not name.startswith("rewind") and not may_regain_time:
            assert [each.failures for each in same] == list(range(len(same))), f"once: {at}"
        if name.startswith("hopeless"):
            assert start.failures < ATTEMPTS, f"attempts: {at}"
            assert self.may_restart or len(same) == ATTEMPTS, f"attempts: {at}"
        if start.process.name in self.isolated:
            return
        beside = [each.name for each in start.beside if each.process.name not in self.isolated]
        # A rewind gives each step a new ticket. An older attempt runs on until the pool next asks the run about it.
        assert name.startswith("rewind") or name.removesuffix(" undo") not in beside, f"overlap: {at}"
        if name.startswith(("cancel", "timeout", "replace")) and not name.endswith("undo"):
            undone = seen.of(f"{name} undo")
            assert all(each.at_s > start.at_s for each in undone), f"overlap: {at} follows its compensation"
            assert undone or (name.startswith("replace") and "." not in name), f"result: {at} is not compensated"
        # A terminated run returns its ticket at once. Its worker stops the attempt after the next ``sync``.
        counted = [each for each in beside if not each.startswith("terminate")]
        assert len(counted) < TOTAL, f"rules: {at}"
        assert sum(key_of(each) == key_of(name) for each in counted) < EACH_KEY, f"rules: {at}"
        assert sum(each.startswith("limit") for each in (name, *beside)) <= 1, f"rules: {at}"
