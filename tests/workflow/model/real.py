"""A scenario on the real engine: one node on virtual time, which crashes, restarts and evicts its runs."""

import asyncio
import sys
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial

import msgspec
from structlog.testing import capture_logs

from actorkit import (
    ActorSystem,
    Event,
    Limit,
    PersistentActor,
    Rejected,
    Retry,
    Rule,
    Run,
    RunEnded,
    State,
    Unanswered,
    applies,
    command,
    field,
    query,
    step,
    step_key,
    workflow,
)
from actorkit.journal.memory import MemoryJournal
from actorkit.testing.simulation.loop import SimulatedLoop
from actorkit.testing.simulation.randomness import SeededRandomness, stream
from actorkit.testing.systems import ALONE
from actorkit.workflow.model.failures import EXHAUSTED
from tests.support.tuning import tuned
from tests.workflow.model.programs import IN_BACKGROUND, RETRY_S, Interpreter, Job, Question
from tests.workflow.model.scenarios import (
    ATTRIBUTES,
    LAST,
    MAIN,
    MARGIN_S,
    RACE,
    Ask,
    Cancel,
    Effect,
    Fork,
    LateSignal,
    Observed,
    Pause,
    Replace,
    Resume,
    Terminate,
    child_id,
    fork_id,
)

_ATTEMPTS = 3
_LATE_S = 4.0
"""How long after a deadline a late signal is sent. Other faults delay the run by less."""
_DOWN_S = 0.01
_DEPLOYMENT_S = 0.3

_limit = Limit("model-limit", total=Rule(at_once=1))

_trial = None
"""The trial that is running. Steps and entities report to it."""


@dataclass
class Ping:
    number: int


@dataclass
class Approval:
    number: int


class Noted(Event, name="noted"):
    effect: int


class Notes(State):
    effects: list[int] = field(default_factory=list)

    @applies(Noted)
    def note(self, event: Noted) -> None:
        self.effects.append(event.effect)


class Ledger(PersistentActor[Notes, Noted], name="model-ledger"):
    """A handler may run without its event being stored. Only the stored effects count."""

    @command
    def note(self, run: str, label: str, memo: str, rejected: bool) -> str:
        if rejected:
            raise Rejected(label)
        self.emit(Noted(_trial.effect(run, f"call {label} after {memo}")))
        return label

    @query
    def stored(self) -> list[int]:
        return self.state.effects


@step
async def work(run: str, label: str, memo: str, seconds: float, kind: str) -> str:
    return await _trial.service.work(run, label, memo, seconds, kind)


@step(attempts=_ATTEMPTS)
async def fail(run: str, label: str, kills: bool) -> str:
    _trial.service.count_attempt(run, label)
    if kills:
        _trial.crash()
        await asyncio.Future()
    raise ConnectionError(label)


_POLICIES = {
    "holds": {"attempts": 12, "hold": True, "retry": Retry(first_s=0.001, factor=1)},
    "delayed": {"retry": Retry(first_s=RETRY_S, factor=1)},
    "final": {"retry": Retry(final=(ConnectionError,))},
}


async def _work_after_outage(run: str, label: str, memo: str, seconds: float) -> str:
    _trial.service.meet_outage()
    return await _trial.service.work(run, label, memo, seconds, "ok")


_WITH_POLICY = {kind: step(name=f"model-{kind}", **policy)(_work_after_outage) for kind, policy in _POLICIES.items()}


@step
async def garble(run: str, label: str, seconds: float) -> bool:
    """Returns False until the operator has mended the outside world."""
    if (run, label) in _trial.mended:
        return True
    await _trial.service.work(run, label, "", seconds, "ok")
    return False


@workflow(name="model-flow")
async def flow(run: Run, job: bytes) -> list[str]:
    return await Interpreter(_Host(run), msgspec.json.decode(job, type=Job)).run()


class _Host:
    """Gives the interpreter the real thing for each of its needs."""

    def __init__(self, run):
        self._run = run
        self._loop = _trial.loop
        self.do, self.commit, self.set_attributes = run.do, run.commit, run.set_attributes

    @property
    def is_over(self):
        return self._loop.is_closed()

    def step(self, label, memo, seconds, kind):
        if kind in ("exhausted", "kills"):
            return fail(self._run.id, label, kind == "kills")
        if kind in _WITH_POLICY:
            return _WITH_POLICY[kind](self._run.id, label, memo, seconds)
        return work(self._run.id, label, memo, seconds, kind)

    def call(self, label, memo, rejected):
        return self._run.get(Ledger, "all").note(self._run.id, label, memo, rejected)

    async def wait(self, about):
        return (await (self._run.wait(Approval, about=about) if about else self._run.wait(Ping))).number

    async def take(self):
        return (await self._run.wait(Approval | Ping)).number

    async def settle(self):
        """Only the model needs time after a signal."""

    def cleanup_ended(self):
        """The engine sees that for itself."""

    def receive(self):
        return self._run.receive(Question)

    def permit(self):
        return _limit(self._run)

    async def garbled(self, label, seconds, limited):
        async with self.permit() if limited else nullcontext():
            is_good = await garble(self._run.id, label, seconds)
        if not is_good:
            _trial.call_operator(self._run.id, label)
            raise ValueError(label)

    def child(self, job):
        return self._run.get(flow, child_id(self._run.id, job))(msgspec.json.encode(job))

    def start_child(self, job):
        return self._run.get(flow, child_id(self._run.id, job)).start(msgspec.json.encode(job))

    def as_completed(self, parts):
        return asyncio.as_completed(parts)

    def again(self, job):
        self._run.again(flow, msgspec.json.encode(job))

    def bug(self):
        _trial.bug()


@dataclass
class _Request:
    began_s: float
    faults: int
    """The number of faults before its latest attempt."""
    failed: bool = False
    finished: bool = False


class _Service:
    """The outside world. It honours idempotency keys: a repeated request joins the first one."""

    def __init__(self, trial):
        self._trial = trial
        self._requests = {}
        self._attempts = {}
        self._outages_s = {}

    def meet_outage(self):
        """Fail during the first seconds after a step's first attempt."""
        now_s = self._trial.loop.now_s
        if now_s < self._outages_s.setdefault(step_key(), now_s + _LATE_S):
            raise ConnectionError

    def prolong_outages(self, since_s):
        """Do not count the time since ``since_s``, in which a stopping node has begun no attempt."""
        lost_s = self._trial.loop.now_s - since_s
        self._outages_s |= {key: end_s + lost_s for key, end_s in self._outages_s.items() if end_s > since_s}

    async def work(self, run, label, memo, seconds, kind):
        trial, now_s = self._trial, self._trial.loop.now_s
        try:
            key = step_key()
        except RuntimeError:
            trial.effect(run, f"{label} runs outside of its workflow")
            return label
        request = self._requests.get(key)
        if request is None:
            request = self._requests[key] = _Request(now_s, trial.faults)
            trial.effect(run, f"begin {label} after {memo}")
        elif request.finished and now_s > request.began_s + seconds + MARGIN_S:
            trial.effect(run, f"{label} runs again long after it finished")
        elif request.faults == trial.faults and not request.failed:
            trial.effect(run, f"{label} runs again without a reason")
        request.faults, request.failed = trial.faults, False
        if kind in ("flaky", "meets cancellation") and now_s < request.began_s + seconds / 2:
            await asyncio.sleep(request.began_s + seconds / 2 - now_s)
            request.failed = True
            raise ConnectionError(label) if kind == "flaky" else asyncio.CancelledError()
        await asyncio.sleep(request.began_s + seconds - now_s)
        if not request.finished:
            request.finished = True
            trial.effect(run, f"finish {label}")
        if label == LAST:
            await trial.start_race()
        if kind == "rejected":
            raise Rejected(label)
        return label

    def count_attempt(self, run, label):
        attempts = self._attempts[run, label] = self._attempts.get((run, label), 0) + 1
        # The first interruption of a step does not count as an attempt.
        if attempts > _ATTEMPTS + bool(self._trial.faults):
            self._trial.effect(run, f"{label} has more than {_ATTEMPTS} attempts")
            raise Rejected(label)
        self._trial.happened()


class _Journal(MemoryJournal):
    async def append(self, batch):
        _trial.happened()
        return await super().append(batch)


class Trial:
    """Executes the scenario with the timing and the schedule of its model. The client lives in the node's process."""

    def __init__(self, scenario, model):
        self.loop = SimulatedLoop()
        self.service = _Service(self)
        self.observed = Observed()
        self.faults = 0
        self.garbled = {}
        """The runs that the operator has to rewind, each with the label of its garbled step."""
        self.mended = set()
        self._operator_is_called = self._race_has_started = None
        self._races = False
        self._scenario, self._model = scenario, model
        self._journal = _Journal()
        workflows = tuned(ALONE.workflows, linger_s=scenario.linger_s, runs_max=scenario.runs_max)
        self._settings = msgspec.structs.replace(ALONE, workflows=workflows)
        self._script = [(0.0, -1, None), *model.schedule]
        self._asked = []
        self._happenings = 0
        self._systems = []
        self._process = self._system = self._client = None
        self._is_fixed = self._is_over = False
        self._back_s = 0.0

    def run(self):
        global _trial
        _trial = self
        try:
            with capture_logs() as lines:
                self.loop.run_until_complete(self._supervise())
            texts = (str(line["exc_info"]) for line in lines if line["event"] == "workflow.task_failed")
            self.observed.reported = {text for text in texts if text.startswith(IN_BACKGROUND)}
        finally:
            self._is_over = True
            for system in self._systems:
                with suppress(AttributeError):  # It has crashed while it started.
                    system.runner.drop()
            self.loop.close()
        return self.observed

    async def _supervise(self):
        loop = self.loop
        # As on a real event loop: an abandoned async generator is closed in a new task.
        sys.set_asyncgen_hooks(firstiter=None, finalizer=self._close_generator)
        self._start()
        for at_s, _, action in self._script:
            if isinstance(action, LateSignal):
                loop.call_in(loop.world, at_s - 1, self._go_down_until, at_s + _LATE_S)
        await asyncio.sleep(self._model.end_s)
        self._is_over = True
        await asyncio.sleep(MARGIN_S)
        inspection = loop.start_in(self._process, self._inspect(), name="inspection")
        await asyncio.sleep(MARGIN_S)
        inspection.result()

    def _close_generator(self, generator):
        if not self.loop.is_closed():
            self.loop.create_task(generator.aclose())

    async def _inspect(self):
        observed, system = self.observed, self._system
        stored = await system.get(Ledger, "all").stored()
        observed.effects = [
            effect
            for number, effect in enumerate(observed.effects)
            if not effect.what.startswith("call ") or number in stored
        ]
        for id in self._model.runs:
            run = system.get(flow, id)
            status = await run.status()
            is_open = status.phase in ("running", "waiting", "paused") or status.why.startswith(EXHAUSTED)
            phase, observed.attributes[id] = "open" if is_open else status.phase, status.attributes
            phase = "terminated" if status.why.startswith("the run was terminated") else phase
            result = await run.result() if phase == "done" else status.why if phase == "held" else None
            observed.endings[id] = phase, result

    def effect(self, run, what):
        self.observed.effects.append(Effect(self.loop.now_s, run, what))
        self.happened()
        if self._scenario.replays:
            self.loop.call_in(self.loop.world, _DOWN_S, self._strike, "eviction")
        return len(self.observed.effects) - 1

    # The node and its client.

    def _start(self):
        if self.loop.now_s < self._back_s:
            self.loop.call_in(self.loop.world, self._back_s - self.loop.now_s + 1e-6, self._start)
            return
        self._process = self.loop.new_process("node")
        self._client = self.loop.start_in(self._process, self._live(), name="node")

    async def _live(self):
        # This stands in for the wait until the lease of the crashed node expires.
        await self._journal.open(1)
        for presence in await self._journal.heartbeat("", b""):
            await self._journal.leave(presence.member)
        self._operator_is_called, self._race_has_started = asyncio.Event(), asyncio.Event()
        name = f"node-{len(self._systems)}"
        system = ActorSystem(
            self._journal,
            name=name,
            entities=[Ledger, flow.runs],
            settings=self._settings,
            clock=self.loop.world.clock,
            randomness=SeededRandomness(stream(0, name)),
            operations="",
        )
        self._systems.append(system)
        await system.start()
        self._system = system
        if self._scenario.parks:
            system.runner.services.parking.outcomes_min = 0
        run = system.get(flow, MAIN)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._operate(system))
            awaiting = group.create_task(self._await_result(run)) if self._is_started else None
            for index in self._asked:
                group.create_task(self._ask(run, index))
            while self._script:
                at_s, index, action = self._script[0]
                await (self._wait_for_race() if index == RACE else asyncio.sleep(at_s - self.loop.now_s))
                if isinstance(action, Replace):
                    awaiting.cancel()
                    self.observed.awaited = None
                if isinstance(action, Ask):
                    self._asked.append(index)
                    self.observed.accepted[index] = True
                    group.create_task(self._ask(run, index))
                else:
                    await self._act(system, run, index, action)
                del self._script[0]
                if action is None or isinstance(action, Replace):
                    awaiting = group.create_task(self._await_result(run))

    async def start_race(self):
        self._races = True
        self._race_has_started.set()
        for _ in range(-self._scenario.race.turns if self._scenario.race else 0):
            await asyncio.sleep(0)

    async def _wait_for_race(self):
        if not self._races:
            await self._race_has_started.wait()
        for _ in range(self._scenario.race.turns):
            await asyncio.sleep(0)

    def call_operator(self, id, label):
        self.garbled[id, label] = None
        self.loop.call_in(self._process, 0, self._operator_is_called.set)

    async def _operate(self, system):
        while True:
            await self._operator_is_called.wait()
            await asyncio.sleep(_DEPLOYMENT_S)
            self._operator_is_called.clear()
            while self.garbled:
                (id, label), _ = self.garbled.popitem()
                run = system.get(flow, id)
                while (status := await run.status()).phase == "running":
                    await asyncio.sleep(_DEPLOYMENT_S)
                if status.phase == "held" and label in status.why:
                    self.mended.add((id, label))
                    self.faults += 1
                    await run.rewind("garble")

    @property
    def _is_started(self):
        return not self._script or self._script[0][2] is not None

    async def _await_result(self, run):
        if self.observed.awaited is None:
            try:
                self.observed.awaited = await run.result()
            except Rejected:
                self.observed.awaited = "rejected"

    async def _ask(self, run, index):
        """Every incarnation of the node asks again, and must get the same answer."""
        try:
            answer = await run.ask(Question(index), idempotency_key=f"action-{index}", deadline_s=self._model.end_s * 2)
        except Rejected as rejection:
            answer = type(rejection).__name__ if isinstance(rejection, RunEnded | Unanswered) else "rejected"
        if self.observed.answers.setdefault(index, answer) != answer:
            self.observed.answers[index] += f", and then {answer}"

    async def _act(self, system, run, index, action):
        def job(name, program):
            return msgspec.json.encode(Job(name, program, self._model.timing))

        if action is None:
            await run.with_attributes(**ATTRIBUTES).start(job(MAIN, self._scenario.program))
            return
        once = {"idempotency_key": f"action-{index}"}
        if isinstance(action, Cancel):
            send = run.cancel.options(**once)
        elif isinstance(action, Replace):
            send = partial(run.replace.options(**once), job(f"{MAIN}{index}", action.program))
        elif isinstance(action, Pause):
            send = partial(system.pause, flow, **once) if action.whole else partial(run.pause, **once)
        elif isinstance(action, Resume):
            send = partial(system.resume, flow, **once) if action.whole else partial(run.resume, **once)
        elif isinstance(action, Terminate):
            send = partial(run.terminate, descendants=action.descendants, **once)
        elif isinstance(action, Fork):
            send = partial(run.fork, fork_id(index), force=action.force)
        elif getattr(action, "about", ""):
            send = partial(run.signal.options(**once), Approval(index), about=action.about)
        else:
            send = partial(run.signal.options(**once), Ping(index))
        try:
            await send()
            await send()
            accepted = True
        except Rejected:
            accepted = False
        if not isinstance(action, LateSignal):
            # A late signal may find the run before or after its end.
            self.observed.accepted[index] = accepted

    # Faults.

    def happened(self):
        """Counts a write or an effect, and arms the faults that follow it."""
        expected = 2 * (len(self._model.observed.effects) + len(self._model.schedule)) + 3
        for fault in self._scenario.faults:
            if fault.after % expected == self._happenings:
                if fault.delay_s:
                    self.loop.call_in(self.loop.world, fault.delay_s, self._strike, fault.kind)
                else:
                    self._process.at_step = self._process.steps + fault.turns, partial(self._strike, fault.kind)
        self._happenings += 1

    def _strike(self, kind):
        # An attempt that is cut off in a pause is repeated only after it, so the fault would show.
        now_s = self.loop.now_s
        if self._is_over or any(from_s - 1 < now_s < to_s + _LATE_S for from_s, to_s in self._model.draining):
            return
        if kind == "crash":
            self.crash()
        elif self._system is not None:
            self.faults += 1
            self.loop.start_in(self._process, self._restart() if kind == "restart" else self._evict(), name=kind)

    def crash(self):
        if self._process.alive:
            self.faults += 1
            self._system = None
            self.loop.crash(self._process)
            self.loop.call_in(self.loop.world, _DOWN_S, self._start)

    async def _restart(self):
        system, self._system = self._system, None
        if system is not None:
            self._client.cancel()
            since_s = self.loop.now_s
            await system.stop()
            self.service.prolong_outages(since_s)
            self.crash()

    async def _evict(self):
        if self._system is not None:
            self.faults += 1
            self._system.runner.evicted(self._system.region.shards[0])

    def _go_down_until(self, back_s):
        self._back_s = back_s
        self.crash()

    def bug(self):
        if not self._is_fixed:
            self.loop.call_in(self.loop.world, _DEPLOYMENT_S, self._deploy_fix)
            raise KeyError("a defect")

    def _deploy_fix(self):
        if not self._is_fixed:
            self._is_fixed = True
            self.crash()
