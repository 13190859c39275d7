"""Scenarios: a workflow function, what others do to its run and when, and what happens to the node meanwhile."""

from typing import Literal, NamedTuple

import msgspec
from hypothesis import strategies as st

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
    Survive,
    Tag,
    Timeout,
    Wait,
)

MAIN = "main"
"""The id of the run that the script addresses."""
ATTRIBUTES = {"customer": "acme"}
"""The attributes with which that run is started."""
LAST = "main.last"
"""The label of the step with whose end a ``Race`` is sent."""
RACE = 99
"""The index of the action of a ``Race``."""
MARGIN_S = 10.0
"""Independent events are at least this far apart. All faults of a scenario together delay a run by less."""


class _Data(msgspec.Struct, frozen=True, repr_omit_defaults=True):
    pass


class Signal(_Data):
    """``tick`` is the time since the start of the run. Every action is sent twice, with one idempotency key."""

    tick: int
    about: str = ""


class LateSignal(_Data):
    """The node is down when the run's first timer after ``tick`` is due. A ``Ping`` is sent as soon as it is back."""

    tick: int


class Cancel(_Data):
    tick: int


class Replace(_Data):
    tick: int
    program: Program


class Ask(_Data):
    tick: int


class Pause(_Data):
    """``whole``: of the workflow, and so of the children too."""

    tick: int
    whole: bool = False


class Resume(_Data):
    tick: int
    whole: bool = False


class Terminate(_Data):
    tick: int
    descendants: bool = False


class Fork(_Data):
    """Forks the run from its start. The ids of the fork and of its children get a prefix that ends with a colon."""

    tick: int
    force: bool = False


def fork_id(index):
    return f"fork{index}:{MAIN}"


def child_id(parent, job):
    return "".join(parent.rpartition(":")[:2]) + job.name


class Race(_Data):
    """Sent as the step ``main.last`` ends, so many turns of the event loop before (negative) or after."""

    action: Signal | Cancel | Ask
    turns: int


class Fault(_Data):
    """Strikes after a write or an effect, which ``after`` selects, plus a delay and some turns of the event loop."""

    kind: Literal["crash", "restart", "eviction"]
    after: int
    delay_s: float = 0.0
    turns: int = 0


class Scenario(_Data):
    program: Program
    script: tuple[Signal | LateSignal | Cancel | Replace | Ask | Pause | Resume | Terminate | Fork, ...] = ()
    faults: tuple[Fault, ...] = ()
    linger_s: float = 5.0
    runs_max: int = 100
    parks: bool = False
    """True: every waiting run keeps its execution, however short its history is."""
    race: Race | None = None
    replays: bool = False
    """True: the run is evicted after each effect."""


class Effect(NamedTuple):
    """Something that the outside world or an entity has seen."""

    at_s: float
    run: str
    what: str


class Observed(msgspec.Struct):
    """Everything that is compared."""

    effects: list[Effect] = []
    accepted: dict[int, bool] = {}
    """Whether each action of the script was accepted, by its index."""
    endings: dict[str, tuple[str, object]] = {}
    """The phase and the result of each run, by its id. The phase of an unfinished run is ``open``."""
    awaited: object = None
    """What ``result()`` gave the caller who started the run, or who replaced it last."""
    answers: dict[int, str] = {}
    """The answer to each request that has one, by its index."""
    attributes: dict[str, dict[str, str]] = {}
    reported: set[str] = set()
    """The errors of ``Background`` tasks that were reported as never retrieved."""


def _tuples(items, fewest, most):
    return st.lists(items, min_size=fewest, max_size=most).map(tuple)


_ticks = st.integers(1, 3)
_long_ticks = st.sampled_from([1, 2, 3, 1, 2, 3, 5, NEVER])
_about = st.sampled_from(["", "", "", "x", "y"])
_undo = st.sampled_from(["", "", "call", "step", "by result", "by result", "rejected step"])
_step_kind = st.sampled_from([*["ok"] * 6, "rejected", "flaky", "flaky", "meets cancellation", "exhausted", "kills"])
_how = st.sampled_from(["gather", "task group", "race", "as completed"])

_LEAVES = [*[Step] * 6, *[Wait] * 4, *[Call] * 3, Sleep, Sleep, Reject, Bug, Garbled, *[Limited] * 3]
_BRANCHES = [*[Series] * 4, *[Parallel] * 4, *[Timeout] * 3, Catch, Finally, Finally, Pages, Child, Child]
_STEERED = [*[Receive] * 5, Tag, Tag, "holds", "holds", "delayed", "delayed", "final"]


def _node(draw, depth, more=()):
    kind = draw(st.sampled_from([*_LEAVES, *_BRANCHES * depth, *more]))
    if isinstance(kind, str):
        return Step(draw(_ticks), kind, draw(st.sampled_from(["", "call", "step"])))
    if kind is Receive:
        return Receive(_node(draw, max(depth - 1, 0), more))
    if kind is Tag:
        return Tag(draw(st.sampled_from(["stage", "customer"])), draw(st.integers(0, 3)) == 3)
    if kind is Step:
        return Step(draw(_ticks), draw(_step_kind), draw(_undo))
    if kind is Call:
        return Call(draw(st.integers(0, 7)) == 7, draw(_undo))
    if kind is Wait:
        return Wait(draw(_about))
    if kind is Sleep:
        return Sleep(draw(_long_ticks))
    if kind is Garbled:
        return Garbled(draw(_ticks), draw(st.booleans()))
    if kind is Limited:
        return Limited(draw(st.sampled_from([Step(1), Step(3), Step(2, "flaky"), Step(1, "rejected"), Wait()])))
    if kind is Series or kind is Parallel:
        parts = tuple(_node(draw, depth - 1, more) for _ in range(draw(st.integers(2, 3))))
        return Series(parts) if kind is Series else Parallel(draw(_how), parts)
    if kind is Timeout:
        timeout = Timeout(draw(_long_ticks), _node(draw, depth - 1, more))
        return Catch(timeout) if draw(st.integers(0, 3)) < 3 else timeout
    if kind is Catch:
        return Catch(_node(draw, depth - 1, more))
    if kind is Finally or kind is Pages:
        return kind(_node(draw, depth - 1, more), _node(draw, min(depth - 1, 1), more))
    if kind is Child:
        return Child(_program(draw, depth - 1, more), draw(st.integers(0, 3)) == 3, draw(_undo))
    return kind()


def _program(draw, depth, more=()):
    parts = tuple(_node(draw, depth, more) for _ in range(draw(st.integers(1, 2))))
    after_commit = _node(draw, max(depth - 1, 0), more) if draw(st.integers(0, 3)) == 3 else None
    return Program(parts[0] if len(parts) == 1 else Series(parts), after_commit, draw(st.sampled_from([0, 0, 0, 1, 2])))


def _action(draw):
    kind = draw(st.sampled_from([*[Signal] * 5, Cancel, Replace]))
    tick = draw(st.integers(1, 12))
    if kind is Signal:
        return Signal(tick, draw(_about))
    return Cancel(tick) if kind is Cancel else Replace(tick, _program(draw, 1))


_fault = st.builds(
    Fault,
    kind=st.sampled_from(["crash", "crash", "restart", "eviction"]),
    after=st.integers(0, 40),
    delay_s=st.sampled_from([0.0, 0.0, 0.03, 2.0]),
    turns=st.integers(0, 12),
)


@st.composite
def scenarios(draw, depth=2):
    program = _program(draw, depth)
    script = [_action(draw) for _ in range(draw(st.integers(0, 5)))]
    if draw(st.integers(0, 3)) == 3:
        script.append(LateSignal(draw(st.integers(0, 4))))
    faults, linger_s = draw(_tuples(_fault, 0, 3)), draw(st.sampled_from([5.0, 250.0]))
    return Scenario(program, tuple(script), faults, linger_s, parks=draw(st.booleans()))


@st.composite
def steered_scenarios(draw, depth=1):
    """Scenarios with requests, pauses, attributes, retry policies, forks and terminations."""
    program, tick = _program(draw, depth, _STEERED), st.integers(0, 10)
    script = [_action(draw) for _ in range(draw(st.integers(0, 2)))]
    script += [draw(st.sampled_from([Ask, Ask, Ask, Resume]))(draw(tick)) for _ in range(draw(st.integers(0, 4)))]
    for _ in range(draw(st.sampled_from([1, 0, 1, 2]))):
        pause = Pause(draw(st.integers(0, 5)), draw(st.booleans()))
        script += [pause, Resume(pause.tick + draw(st.integers(1, 5)), pause.whole)]
    script += [kind(draw(tick), draw(st.booleans())) for kind in (Terminate, Fork) if draw(st.integers(0, 3)) == 3]
    faults, linger_s = draw(_tuples(_fault, 0, 3)), draw(st.sampled_from([5.0, 250.0]))
    return Scenario(program, tuple(script), faults, linger_s, parks=draw(st.booleans()))


def _plain_node(draw, depth):
    branches = [Series, Series, Parallel, Timeout, Catch, Finally, Finally, Survive, Background, Background]
    kind = draw(st.sampled_from([*branches * depth, Step, Step, Step, Wait, Poll, Poll, Sleep, Reject]))

    def part():
        return _plain_node(draw, depth - 1)

    if kind is Step:
        return Step(draw(_ticks), draw(st.sampled_from(["ok", "ok", "ok", "rejected"])))
    if kind is Series:
        return Series((part(), part()))
    if kind is Parallel:
        return Parallel(draw(_how), (part(), part()))
    if kind is Timeout:
        return Catch(Timeout(draw(_ticks), part()))
    if kind is Catch:
        return Catch(part())
    if kind is Finally or kind is Survive:
        return kind(part(), Step(draw(_ticks)) if draw(st.booleans()) else part())
    if kind is Background:
        error = draw(st.sampled_from(["bug", "rejection", ""]))
        return Background(part(), error, part() if draw(st.booleans()) else None)
    return kind()


@st.composite
def plain_scenarios(draw, depth=2):
    """Tasks, timeouts, signals, errors and cancellations, with a replay at each step."""
    program = Program(Series((_plain_node(draw, depth), _plain_node(draw, depth), Step(3))))
    script = [Signal(draw(st.integers(0, 6))) for _ in range(draw(st.integers(0, 3)))]
    script += [Cancel(draw(st.integers(0, 5))) for _ in range(draw(st.integers(0, 3)))]
    return Scenario(program, tuple(script), linger_s=0.001, replays=True)


@st.composite
def races(draw):
    """A signal, a request or a cancellation races with the end of the run, or with its commit."""
    program = Program(_node(draw, 1), draw(st.sampled_from([None, Series(())])), finale=True)
    script = tuple(Signal(draw(st.integers(1, 6)), draw(_about)) for _ in range(draw(st.integers(0, 2))))
    race = Race(draw(st.sampled_from([Signal(0), Cancel(0), Ask(0)])), draw(st.integers(-4, 4)))
    return Scenario(program, script, draw(_tuples(_fault, 0, 2)), parks=draw(st.booleans()), race=race)
