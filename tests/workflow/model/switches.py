"""The model test is tested: each switch removes one fix from the engine, and has a scenario that then differs.

Faults that have no counterpart under plain asyncio have no switch here, and are tested in ``tests/workflow``: results
that cannot be stored, step names, long histories, versions, ``status()`` and ``terminate``.
"""

import inspect
import textwrap
from collections.abc import Callable
from contextlib import contextmanager
from itertools import count
from typing import NamedTuple
from unittest.mock import patch

from actorkit.persistence.handling.entity import Entity
from actorkit.workflow.cleanup.descendants import Sweeper
from actorkit.workflow.function import endings
from actorkit.workflow.function.children import Child as ChildAwait
from actorkit.workflow.function.compensations import Compensation, Compensations
from actorkit.workflow.function.deterministic_loop import DeterministicLoop
from actorkit.workflow.function.execution import FunctionExecution
from actorkit.workflow.function.rewound import AfterRewind
from actorkit.workflow.function.signals import Signals
from actorkit.workflow.function.tasks import FunctionTask
from actorkit.workflow.replaying.replay import HistoryReader
from actorkit.workflow.runner.coordinator import RunCoordinator
from actorkit.workflow.runner.delivery import Delivery
from actorkit.workflow.runner.host import RunHost
from actorkit.workflow.runner.step_dispatcher import StepDispatcher
from actorkit.workflow.runner.task_step import TaskStep
from actorkit.workflow.storage.entity import RunEntity
from tests.workflow.model.programs import (
    NEVER,
    Background,
    Bug,
    Call,
    Catch,
    Child,
    Finally,
    Garbled,
    Limited,
    Pages,
    Parallel,
    Poll,
    Program,
    Receive,
    Reject,
    Series,
    Sleep,
    Step,
    Tag,
    Timeout,
    Wait,
)
from tests.workflow.model.scenarios import (
    Ask,
    Cancel,
    Fork,
    LateSignal,
    Pause,
    Race,
    Replace,
    Resume,
    Scenario,
    Signal,
    Terminate,
)


class Switch(NamedTuple):
    fault: str
    scenario: Scenario
    removed: Callable[[], object]
    """Returns a context manager, within which the fix is removed."""


def edited(function, old, new):
    """Replaces one piece of a function's source."""

    def removed():
        source = textwrap.dedent(inspect.getsource(function))
        assert source.count(old) == 1, f"{function.__qualname__} has changed: update this switch"
        names = {}
        code = f"from __future__ import annotations\n{source.replace(old, new)}"
        exec(code, {"command": lambda plain: plain}, names)
        return _with_code(function, names[function.__name__].__code__)

    return removed


@contextmanager
def _with_code(function, code):
    original, function.__code__ = function.__code__, code
    try:
        yield
    finally:
        function.__code__ = original


def replaced(owner, name, new):
    return lambda: patch.object(owner, name, new)


def program(*parts, **options):
    return Program(Series(parts), **options)


_counter = count()


def _alternating_order(loop, given, first):
    """Like the order of a set of coroutines, this one differs from one replay to the next."""
    parts = list(given) if next(_counter) % 2 else list(reversed(given))
    return _make_in_order(loop, parts, first)


_make_in_order = DeterministicLoop._make_in_order
_timed_out_step = Catch(Timeout(1, Step(3, undo="step")))

SWITCHES = [
    Switch(
        "a timed-out wait consumes a signal",
        Scenario(program(Catch(Timeout(1, Wait())), Wait()), (Signal(3),)),
        edited(
            FunctionExecution._awaited,
            "if isinstance(step.work, Wait):",
            "if isinstance(step.work, Wait):\n        pass\n    elif False:",
        ),
    ),
    Switch(
        "a wait about one thing rejects the signal for another wait",
        Scenario(program(Parallel("gather", (Wait("x"), Wait("y")))), (Signal(1, "y"), Signal(3, "x"))),
        edited(
            RunEntity._waits_about_others,
            "not expected.isdisjoint(subjects_in(about))",
            "expected <= {*subjects_in(about)}",
        ),
    ),
    Switch(
        "a signal after its deadline wins",
        Scenario(program(Catch(Timeout(1, Wait()))), (LateSignal(0),)),
        edited(Signals.next_outcome, "(signal is None or due_us + _WAKE_US <= signal.at_us)", "signal is None"),
    ),
    Switch(
        "a repeated signal counts twice",
        Scenario(program(Wait(), Wait()), (Signal(1),)),
        edited(Entity.handle, "call.key is not None or call.attempt > 1", "call.attempt > 1"),
    ),
    Switch(
        "a signal after replace goes to the old run",
        Scenario(program(Step(undo="step"), Step(undo="step"), Wait()), (Replace(4, program(Wait())), Signal(5))),
        edited(RunEntity.signal.function, "for_next = state.next is not None", "for_next = False"),
    ),
    Switch(
        "again outlives replace",
        Scenario(Program(Call(), Sleep(3), again=1), (Replace(1, program(Step())),)),
        edited(
            RunEntity.advance.function,
            "progress.again is not None and state.next is None",
            "progress.again is not None",
        ),
    ),
    Switch(
        "result after replace is that of the old run",
        Scenario(program(Step(undo="step"), Wait()), (Replace(3, program(Step())),)),
        edited(RunHost._committed, "is_replaced=Began.event_name in events", "is_replaced=False"),
    ),
    Switch(
        "a CancelledError from a library leaves the step hanging",
        Scenario(program(Step(kind="meets cancellation"))),
        edited(TaskStep._attempted, "elif not dispatcher.is_halted and", "elif isinstance(reply, Exception) and"),
    ),
    Switch(
        "attempts start over after a crash",
        Scenario(program(Step(kind="kills"))),
        edited(StepDispatcher.resume, "attempts.get(step.key)", "None"),
    ),
    Switch(
        "an abandoned step is retried",
        Scenario(program(Catch(Timeout(1, Step(5, "flaky"))), Wait())),
        replaced(StepDispatcher, "abandon", lambda self, step: None),
    ),
    Switch(
        "an abandoned step is not compensated",
        Scenario(program(_timed_out_step)),
        edited(Compensation.call, "or step.surely_rejected or", "or outcome.rejection or"),
    ),
    Switch(
        "an abandoned step stops although its compensation needs its result",
        Scenario(program(Catch(Timeout(1, Step(3, undo="by result"))))),
        edited(Compensations.begun, "compensation.needs_result or step.is_command", "step.is_command"),
    ),
    Switch(
        "an awaited child outlives its cancelled parent",
        Scenario(program(Child(program(Sleep(3), Step()))), (Cancel(1),)),
        edited(ChildAwait.wait, "if not execution.is_closed and", "if False and"),
    ),
    Switch(
        "the compensation of a child gets the result of its start",
        Scenario(program(Child(program(Step()), undo="by result"), Reject())),
        edited(Compensation.call, "step.value if child is None else child.result()", "step.value"),
    ),
    Switch(
        "a waiting parent takes the place of its child",
        Scenario(program(Child(program(Child(program(Step()))))), linger_s=250.0, runs_max=2),
        replaced(RunHost, "_is_full", property(lambda runner: len(runner._coordinators) >= runner.settings.runs_max)),
    ),
    Switch(
        "as_completed starts its coroutines in any order",
        Scenario(program(Parallel("as completed", (Step(1), Step(3))), Wait()), (Signal(6),)),
        replaced(DeterministicLoop, "_make_in_order", _alternating_order),
    ),
    Switch(
        "eviction runs the finally block of an async generator",
        Scenario(program(Pages(Wait(), Step())), (Signal(1), Signal(3))),
        edited(
            DeterministicLoop.run_until_waiting,
            "sys.set_asyncgen_hooks(self.generators.started, self.generators.dropped)",
            "pass",
        ),
    ),
    Switch(
        "a step in finally is recorded while a defect passes through",
        Scenario(program(Finally(Series((Bug(), Step())), Call()))),
        replaced(FunctionExecution, "_asked_in_handler", lambda self, step, error: None),
    ),
    Switch(
        "a timer beyond any date holds the run",
        Scenario(Program(Series((Timeout(NEVER, Step()), Sleep(NEVER))))),
        edited(DeterministicLoop.call_at, "min(max(when * 1e6, 0), NEVER_US)", "when * 1e6"),
    ),
    Switch(
        "a cancellation after the function has returned is ignored",
        Scenario(program(Step(undo="step"), Catch(Timeout(1, Step(3, undo="by result")))), (Cancel(4),)),
        edited(endings._unwound, "execution.is_cancelled_late", "False"),
    ),
    Switch(
        "a step that is rewound runs without its permit",
        Scenario(program(Child(program(Sleep(1), Limited(Step(3))), detached=True), Garbled(3, limited=True), Step())),
        replaced(AfterRewind, "admit", lambda self, execution, asked: asked),
    ),
    Switch(
        "again closes the requests that were not received",
        Scenario(program(Receive(Step(3)), again=1), (Ask(0), Ask(1))),
        edited(RunEntity._close_requests, "requests, kept, cause", "requests, (), cause"),
    ),
    Switch(
        "a paused run receives a signal",
        Scenario(program(Wait()), (Pause(1, whole=True), Signal(2))),
        edited(Delivery.deliver, "if steps.is_paused and", "if False and"),
    ),
    Switch(
        "a pause cuts off the attempt in flight",
        Scenario(program(Step(3), Step()), (Pause(1), Resume(6))),
        replaced(StepDispatcher, "has_attempts", False),
    ),
    Switch(
        "a replay forgets the resume of an exhausted step",
        Scenario(program(Step(kind="holds")), (Resume(2),)),
        edited(HistoryReader._note, "isinstance(event, Resumed)", "False"),
    ),
    Switch(
        "again drops the attributes",
        Scenario(program(Tag(), Step(), again=1)),
        edited(RunEntity._begin, "state.attributes | ", ""),
    ),
    Switch(
        "a grandchild outlives the termination of its tree",
        Scenario(program(Child(program(Child(program(Step(5)))))), (Fork(1, force=True), Terminate(2, True))),
        edited(Sweeper._walk, "parents += children", "pass"),
    ),
    Switch(
        "a second cancellation aborts a cleanup",
        Scenario(program(Finally(Wait(), Step(5))), (Cancel(1), Cancel(3)), replays=True),
        replaced(DeterministicLoop, "is_cleaning_up", False),
    ),
    Switch(
        "a timeout of zero misses a pending signal",
        Scenario(program(Step(3), Poll()), (Signal(1),), replays=True),
        replaced(FunctionExecution, "_has_new_wait", lambda self: False),
    ),
    Switch(
        "the error of a task is never reported",
        Scenario(program(Background(Step(), "rejection", Series((Step(3), Reject())))), replays=True),
        replaced(FunctionTask, "report", lambda self: None),
    ),
]

RACE_SWITCHES = [
    Switch(
        "a signal reaches the function only when it is durable",
        Scenario(Program(Call(), finale=True), race=Race(Signal(0), -1)),
        edited(RunCoordinator.receive_signal, "    self._is_woken = True\n", "    if self.is_live:\n        return\n"),
    ),
]
