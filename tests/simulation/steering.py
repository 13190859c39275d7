"""Users and operators who ask, pause and resume runs on a simulated cluster, and check what they are promised.

Their calls go through the references of random nodes, so answers and pauses have to cross the network.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count

from actorkit import Limit, Rejected, Request, Retry, Rule, Run, dependency, inject, step, workflow
from actorkit.errors import JournalError, OutcomeUnknown, Overloaded, Unavailable
from actorkit.testing.clusters import SimulatedClusters
from actorkit.testing.simulation.faults import CATALOGUE, swarm
from actorkit.testing.simulation.randomness import stream

_FAULTS_S = 20.0
_PATIENCE_S = 300.0
_RUNS = "abcd"
_KINDS = {name for name, kind in CATALOGUE.items() if kind.in_swarm} - {"wall_jump"}

_limit = Limit("steered-limit", total=Rule(at_once=3))


class Outside:
    """What the steps have done, and what the operators have been promised."""

    def __init__(self):
        self.paused = set()
        """The ids whose pause has returned, and whose resume is not sent yet. "" stands for the workflow."""
        self.outages = set(_RUNS[::2])
        self.attempted = set()
        self.violations = []

    def attempt(self, id, what):
        self.attempted.add(what)
        if paused := self.paused & {id, ""}:
            loop = asyncio.get_running_loop()
            self.violations.append(f"{what} of {id} began at {loop.now_s:.3f} s, in the pause of {paused}")


@dependency
async def outside() -> Outside:
    raise NotImplementedError


@dataclass
class Order(Request[str]):
    name: str


@step(name="steered-work")
async def work(id: str, what: str, seconds: float, world: Outside = inject(outside)) -> float:
    """Each attempt has another result, so an answer that a replay could change would show."""
    world.attempt(id, what)
    await asyncio.sleep(seconds)
    return asyncio.get_running_loop().time()


@step(name="steered-pay", attempts=3, hold=True)
async def pay(id: str, world: Outside = inject(outside)) -> None:
    world.attempt(id, "pay")
    if id in world.outages:
        raise ConnectionError


@step(name="steered-knock", retry=Retry(first_s=0.2, factor=1))
async def knock(id: str, world: Outside = inject(outside)) -> None:
    """Its retries need no commit, so they would go on while its node is cut off."""
    world.attempt(id, "knock")
    raise ConnectionError


@workflow(name="steered")
async def steered(run: Run, rounds: int) -> None:
    async def serve() -> None:
        while True:
            async with run.receive(Order) as request:
                name = request.value.name
                request.reply(f"{name} at {await work(run.id, name, 0.4)}")

    serving = asyncio.create_task(serve())
    async with _limit(run):
        await run.do(work(run.id, "book", 0.3), undo=lambda _: work(run.id, "undo", 0.3))
    await asyncio.gather(pay(run.id), work(run.id, "pack", 1.0))
    with suppress(TimeoutError):
        await asyncio.wait_for(knock(run.id), 2.0)
    await asyncio.sleep(0.5)
    serving.cancel()
    if rounds:
        run.again(steered, rounds - 1)


class Trial:
    """One seed. ``seen`` counts the situations that it has reached."""

    def __init__(self, seed, partitions=1):
        self._partitions = partitions
        self.seen = Counter()
        self.clusters = SimulatedClusters(seed)
        self._random = stream(seed, "steering")
        self._outside = Outside()
        self._keys = map(str, count())
        self._answers = {}

    def run(self):
        self.clusters.run(self._run())
        return self.seen

    async def _run(self):
        count = self._partitions
        kinds = _KINDS | {name for name, kind in CATALOGUE.items() if kind.in_partitioned_swarm and count > 1}
        plan = swarm(
            self.clusters.seed, ["node-1", "node-2", "node-3"], duration_s=_FAULTS_S, kinds=kinds, partitions=count
        )
        overrides = [outside.override(self._outside)]
        self._cluster = cluster = await self.clusters(
            steered.runs, nodes=3, plan=plan, dependencies=overrides, partitions=count
        )
        cluster.allow_errors("workflow.held .*used all its attempts")
        with suppress(TimeoutError):
            async with asyncio.timeout(_PATIENCE_S) as patience:
                await asyncio.gather(self._pause_workflow(), *map(self._use, _RUNS))
        await cluster.heal()
        statuses = {id: await self._on_run(id, lambda run: run.status()) for id in _RUNS}
        assert not patience.expired(), f"a run or a request has not ended: {statuses}"
        assert not self._outside.violations, self._outside.violations
        for (id, name), answer in self._answers.items():
            assert await self._answer(id, name) == answer, f"the answer to {name} has changed"
            if answer == "RunEnded":
                assert name not in self._outside.attempted, f"{name} had an effect"
            elif answer != "Unanswered":
                assert answer.startswith(f"{name} at "), f"{name} got {answer}"
            self.seen["reply" if answer.startswith(name) else answer] += 1

    async def _use(self, id):
        await self._on_run(id, lambda run: run.start(2))
        await asyncio.gather(self._operate(id), *(self._ask(id, f"{id}{number}") for number in range(6)))

    async def _operate(self, id):
        for _ in range(6):
            await self._idle(3.0)
            await self._end_outage(id)
            with suppress(Rejected):
                await self._once(id, partial(self._pause, id))
                await self._idle(3.0)
                await self._disturb(id)
                self._outside.paused.discard(id)
                await self._once(id, lambda run, **key: run.resume(**key))
            await self._disturb(id)
        while await self._end_outage(id) not in ("done", "refused", "stuck"):
            await asyncio.sleep(0.5)

    async def _pause(self, id, run, **key):
        await run.pause(**key)
        self._outside.paused.add(id)
        self.seen["pause"] += 1

    async def _end_outage(self, id):
        """Resume a step that holds the run: once for the outage, and again only if faults have used its attempts."""
        status, outages = await self._on_run(id, lambda run: run.status()), self._outside.outages
        if "used all its attempts" in status.why and (id in outages or "interrupted" in status.why):
            outages.discard(id)
            self.seen["hold"] += 1
            with suppress(Rejected):
                await self._once(id, lambda run, **key: run.resume(**key))
        return status.phase

    async def _disturb(self, id):
        actions = (
            lambda run, **key: run.cancel.options(**key)(),
            lambda run, **key: run.replace.options(**key)(1),
            lambda run, **_: run.terminate(),
        )
        if self._random.random() < 0.08:
            action = self._random.choice(actions)
            if action is actions[1]:
                # The run may have finished with its last attempt, which ends its pause.
                self._outside.paused.discard(id)
            with suppress(Rejected):
                await self._once(id, action)

    async def _pause_workflow(self):
        async def pause(key, system):
            await system.pause(steered, idempotency_key=key)
            self._outside.paused.add("")
            self.seen["pause of the workflow"] += 1

        for _ in range(self._random.randrange(4)):
            await asyncio.sleep(self._random.uniform(0, 6))
            await self._on_node(partial(pause, next(self._keys)))
            await self._idle(8.0)
            self._outside.paused.discard("")
            await self._on_node(partial(_resume_workflow, next(self._keys)))

    async def _ask(self, id, name):
        await asyncio.sleep(self._random.uniform(0, _FAULTS_S))
        first, second = await asyncio.gather(self._answer(id, name), self._answer(id, name))
        assert first == second, f"{name} got two answers: {first} and {second}"
        self._answers[id, name] = first

    async def _answer(self, id, name):
        try:
            return await self._on_run(id, lambda run: run.ask(Order(name), idempotency_key=name))
        except Rejected as rejection:
            return type(rejection).__name__

    def _idle(self, longest_s):
        """Short delays are as likely as long ones, so that calls cross saves and replays."""
        return asyncio.sleep(longest_s * self._random.choice([0.001, 0.03, 1, 1]) * self._random.random())

    def _once(self, id, call):
        return self._on_run(id, partial(call, idempotency_key=next(self._keys)))

    def _on_run(self, id, call):
        return self._on_node(lambda system: call(system.get(steered, id)))

    async def _on_node(self, call):
        """Repeat a call in the processes of random nodes, until it has a definite outcome."""
        loop = self._cluster.world.loop

        async def attempt(system, outcome):
            try:
                loop.call_in(loop.world, 0, outcome.set_result, await call(system))
            except Exception as error:  # noqa: BLE001 - the caller raises it
                loop.call_in(loop.world, 0, outcome.set_exception, error)

        while True:
            node = self._random.choice(self._cluster.world.nodes)
            if node.up and not node.left:
                process, outcome = node.process, loop.create_future()
                loop.start_in(process, attempt(node.system, outcome), name="caller")
                while process.alive and not outcome.done():
                    await asyncio.wait([outcome], timeout=1.0)
                if outcome.done():
                    with suppress(JournalError, OutcomeUnknown, Overloaded, Unavailable):
                        return outcome.result()
            await asyncio.sleep(0.05)


def _resume_workflow(key, system):
    return system.resume(steered, idempotency_key=key)
