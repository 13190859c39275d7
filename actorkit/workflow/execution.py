"""Execution: the body of one run in memory, and how it is told what has happened.

The body runs until it only waits. What it has asked for by then (a call, a function, a signal) are its **steps**, known
by name and occurrence. Each outcome is told by itself, in the order in which the journal has them, and the body runs on
until it only waits again. So whoever runs it a second time, from the journal, comes to the same place; or the outcomes
do not fit the code any more, which ``Unfit`` says before anything new is done.

**The gate.** The body runs ahead of the journal. A step that it asks for *rests on* outcomes that must be stored before
the step begins: all that would not come again as they were. An entity's command gives its answer again under the same
key; its outcome need not be stored first, if nothing else could have happened in its place and nobody looked at the
clock since. So a run whose steps are commands, one after the other, stores them all at its end.

Pure: it is told the time, and begins nothing itself.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from asyncio import CancelledError
from collections.abc import Callable, Coroutine, Iterator
from contextvars import Context
from functools import partial
from typing import Any, Final, Generic, TypeAlias, TypeVar, cast

import msgspec

from actorkit.errors import Rejected, RunCancelled, StepFailed
from actorkit.ids import PersistenceId
from actorkit.persistence.calls import Call
from actorkit.persistence.encoding import UNDECODABLE, Encoding
from actorkit.workflow.body_loop import BodyLoop, body_loop
from actorkit.workflow.outcomes import CANCELLED, TIME, StepOutcome, stored_refusal

__all__ = [
    "BodyRefused",
    "Ending",
    "Execution",
    "Failed",
    "Follower",
    "FunctionCall",
    "Replaced",
    "Returned",
    "Step",
    "Unfit",
    "Wait",
    "current_execution",
]

T = TypeVar("T")

_ENDING: Final = Encoding(tuple[bytes, bytes], "the end of a run")


class Follower(ABC):
    """A context in which a run can be awaited: outside of entities, and in the body of another run."""

    @abstractmethod
    async def follow(self, pid: PersistenceId, *, has_ended: bool) -> tuple[bytes, bytes]:
        """Waits until the run has ended; its result and its refusal, one of which is empty. ``has_ended`` may be
        wrongly false."""


class Unfit(Exception):
    """An outcome in the journal is none that the code waits for. The text says which."""


class Closed(BaseException):
    """The body has left memory: what it does on its way out has no effect."""


class Wait(msgspec.Struct, frozen=True, gc=False):
    """A step that ends with a signal."""

    signal: str
    about: bytes
    """A digest of what the signal has to be about; empty: anything."""


class FunctionCall(msgspec.Struct, frozen=True):
    """A step that is a function outside of the body."""

    begin: Callable[[], Coroutine[Any, Any, Any]]
    attempts: int | None = None
    timeout_s: float | None = None
    only_waits: bool = False
    """True if the call does not count against ``functions_max``."""


Work: TypeAlias = Call[Any] | FunctionCall | Wait


class Step(Generic[T]):
    """Something that the body waits for, or has stopped waiting for."""

    __slots__ = (
        "committed",
        "digest",
        "future",
        "name",
        "number",
        "outcome",
        "reply",
        "rests_on",
        "settled",
        "value",
        "work",
    )

    def __init__(
        self,
        name: str,
        number: int,
        digest: bytes,
        work: Work,
        reply: Encoding,
        future: asyncio.Future[T],
        rests_on: int,
    ) -> None:
        self.name = name
        self.number = number
        self.digest = digest
        self.work = work
        self.reply = reply
        """The encoding of its reply."""
        self.future = future
        """The future that the body awaits; cancelled where it does not wait any more."""
        self.rests_on = rests_on
        """The number of outcomes that have to be stored before the step begins."""
        self.committed = False
        """True if the step begins only once the run's commit is stored."""
        self.outcome: StepOutcome | None = None
        self.value: T | None = None
        self.settled: asyncio.Future[None] | None = None
        """A future for awaiting an outcome that the body itself does not wait for."""

    @property
    def key(self) -> str:
        return f"{self.name}#{self.number}"

    @property
    def label(self) -> str:
        """The same for all runs that are at this step."""
        work = self.work
        return f"{work.pid.type}.{work.handler.name}" if isinstance(work, Call) else self.name

    @property
    def is_command(self) -> bool:
        return isinstance(self.work, Call) and self.work.handler.kind == "command"

    @property
    def surely_refused(self) -> bool:
        """True if it has not happened: one that has failed too often may have."""
        outcome = self.outcome
        return (
            outcome is not None
            and bool(outcome.refusal)
            and not isinstance(stored_refusal(outcome.refusal), StepFailed)
        )

    def is_repeatable(self, outcome: StepOutcome) -> bool:
        """True if the outcome comes again as it was, however often the step is begun again."""
        if not self.is_command:
            return False
        return not outcome.refusal or stored_refusal(outcome.refusal).remembered


class _Compensation:
    """The call to make if a step has happened and its result comes to nothing."""

    __slots__ = ("_by", "_call", "step", "taken")

    def __init__(self, by: Any) -> None:
        self._by = by
        self._call = cast("Coroutine[Any, Any, object]", by) if isinstance(by, Coroutine) else None
        self.step: Step[Any] | None = None
        """Known once it has begun."""
        self.taken = False
        """The body has its result."""

    def call(self, outcome: StepOutcome, result: Any) -> Coroutine[Any, Any, object]:
        """Returns the undo. Raises ``StepFailed`` where that needs the step's result, and it may have one."""
        if self._call is not None:
            return self._call
        if outcome.refusal:
            raise StepFailed("it has failed as often as it may, and may have happened all the same")
        call: Coroutine[Any, Any, object] = self._by(result)
        return call

    def drop(self) -> None:
        if self._call is not None:
            self._call.close()


class Returned(msgspec.Struct, frozen=True):
    """The body has returned a value."""

    value: Any


class BodyRefused(msgspec.Struct, frozen=True):
    """The body has refused, was cancelled or has run out of time; its steps are undone."""

    refusal: Rejected


class Failed(msgspec.Struct, frozen=True):
    """The body has raised an error that is no refusal: nothing is undone, and it goes on with the next release."""

    error: BaseException


class Replaced(msgspec.Struct, frozen=True):
    """The run begins anew, with these arguments and a new history."""

    again: Any


Ending: TypeAlias = Returned | BodyRefused | Failed | Replaced


class Again(BaseException):
    """Ends the body, which is to begin anew."""

    def __init__(self, again: Any) -> None:
        super().__init__()
        self.again = again


class Execution(Follower):
    """One body: begun once, then told one outcome after the other."""

    def __init__(self, name: str, now_us: int, ends: Follower) -> None:
        """``name`` is that of the run, ``now_us`` the time when it has begun; ``ends`` knows when other runs end."""
        self._ends = ends
        self.loop = BodyLoop(self, name)
        self.loop.now_us = now_us
        self.loop.on_clock = self.look_at_clock
        self.told = 0
        """The number of outcomes that it was told."""
        self.rests_on = 0
        """The number of outcomes that have to be stored before anything new begins."""
        self.committed = False
        """True once there is no way back. Steps that begin from then on need that to be stored."""
        self.committed_after = 0
        """The number of outcomes that it was told before that."""
        self.ending: Ending | None = None
        self.last_step: Step[Any] | None = None
        """The step that the body has heard of last, or has waited for when it was cut off; no undo."""
        self.not_undone: list[tuple[str, str]] = []
        """Steps that could not be undone, each with the reason."""
        self.open: dict[tuple[str, int], Step[Any]] = {}
        """The steps that have no outcome."""
        self.said = 0
        """The number of parts that the body has published."""
        self.on_said: Callable[[bytes], None] = _nothing
        """Called with each."""
        self._asked: list[Step[Any]] = []
        self._counts: dict[str, int] = {}
        self._undos: list[_Compensation] = []
        self._claim: _Compensation | None = None
        """The compensation for the step that begins next."""
        self._main: asyncio.Task[Any]
        self._closed = False

    # ------------------------------------------------------------------------------------------------- what it is told

    def run(self, body: Coroutine[Any, Any, Any], *, cancelled: bool = False) -> None:
        """Runs the body until it waits. ``cancelled``: it was told that before anything else, and never begins."""
        self._main = self.loop.create_task(body, context=Context())
        self._main.add_done_callback(self._returned)
        if cancelled:
            self.told = self.rests_on = 1
            self._main.cancel()
        self._run_body()

    def tell(self, outcome: StepOutcome) -> None:
        """Tells the body one thing, and runs it until it waits. Raises ``Unfit`` where it does not wait for that."""
        loop = self.loop
        self.told += 1
        loop.now_us = max(loop.now_us, outcome.at_us)
        repeatable = False
        step: Step[Any] | None = None
        if outcome.name == TIME:
            if not loop.pass_time():
                raise Unfit("the code does not sleep where it slept before")
        elif outcome.name == CANCELLED:
            self._main.cancel()
        else:
            step = self.open.pop((outcome.name, outcome.number), None)
            if step is None or step.digest != outcome.digest:
                raise Unfit(self._unfit(outcome, step))
            repeatable = step.is_repeatable(outcome)
            self._settle(step, outcome)
        if not self._main.done():
            self.last_step = step or next(reversed(self.open.values()), self.last_step)
        if not repeatable or self._waits_for_more():
            self.rests_on = self.told
        self._run_body()

    def asked(self) -> list[Step[Any]]:
        """The steps that it has asked for since the last time, and that have no outcome."""
        asked, self._asked = self._asked, []
        return [step for step in asked if step.outcome is None]

    def close(self) -> None:
        """Drops the body from memory."""
        self._closed = True
        for undo in self._undos:
            undo.drop()
        self._undos.clear()
        self.open.clear()
        self.loop.drop()

    def _waits_for_more(self) -> bool:
        """True if something else could have been told in place of the newest outcome."""
        return bool(self.open) or self.loop.next_timer_us is not None

    def _settle(self, step: Step[Any], outcome: StepOutcome) -> None:
        step.outcome = outcome
        future = step.future
        if outcome.refusal:
            if not future.done():
                future.set_exception(stored_refusal(outcome.refusal))
        else:
            try:
                step.value = step.reply.decode(outcome.reply)
            except UNDECODABLE as error:
                raise Unfit(f"the result of {step.key} does not fit the type declared now: {error}") from error
            if not future.done():
                future.set_result(step.value)
        if step.settled is not None:
            step.settled.set_result(None)

    def _unfit(self, outcome: StepOutcome, step: Step[Any] | None) -> str:
        if step is not None:
            return f"{step.key} is asked with other arguments than the first time"
        waits = ", ".join(step.key for step in self.open.values()) or "nothing"
        return f"the journal has an outcome of {outcome.name}#{outcome.number}, and the code waits for {waits}"

    def _run_body(self) -> None:
        try:
            self.loop.run_until_waiting()
        except Exception as error:  # noqa: BLE001 - a callback that the body has added to a future, say
            self.ending = Failed(error)

    # ----------------------------------------------------------------------------------------------- what the body does

    def look_at_clock(self) -> None:
        """Notes that the body has read the time: what it asks for next may depend on it."""
        self.rests_on = self.told

    def begin(self, call: Call[Any]) -> asyncio.Future[Any]:
        """An entity is called: the future ends in its reply or its refusal."""
        if call.progress != "made":
            raise RuntimeError(f"{call!r} was awaited, sent or closed before: make another one")
        if call.key is not None:
            raise TypeError(f"{call!r} is a step of a workflow, which has a key of its own: give it none")
        signature = call.handler.signature
        step = self.begin_step(f"{call.pid}.{call.handler.name}", signature.digest(call.args), call, signature.reply)
        call.progress = "queued"
        call.future = step.future
        return step.future

    def begin_step(self, name: str, digest: bytes, work: Work, reply: Encoding) -> Step[Any]:
        """Takes down something that the body awaits from now on."""
        if self._closed:
            raise Closed
        if body_loop() is not self.loop:
            raise RuntimeError(f"{name} belongs to the body of a workflow, and was asked for outside of it")
        number = self._counts[name] = self._counts.get(name, 0) + 1
        step: Step[Any] = Step(name, number, digest, work, reply, self.loop.create_future(), self.rests_on)
        step.committed = self.committed
        self.open[name, number] = step
        self._asked.append(step)
        if self._claim is not None:
            self._claim.step, self._claim = step, None
        return step

    def say(self, part: bytes) -> None:
        """Publishes a part for the body."""
        self.said += 1
        self.on_said(part)

    async def follow(self, pid: PersistenceId, *, has_ended: bool) -> tuple[bytes, bytes]:
        """Waits for the end of another run."""
        work = FunctionCall(partial(self._ends.follow, pid, has_ended=has_ended), only_waits=True)
        ending: tuple[bytes, bytes] = await self.begin_step(f"{pid} ends", b"", work, _ENDING).future
        return ending

    async def do(self, call: Coroutine[Any, Any, T], undo: Any) -> T:
        """A step that ``undo`` takes back, if the run fails or nobody gets its result."""
        if self.committed:
            call.close()
            raise RuntimeError("after commit() there is no way back: await the step without an undo")
        entry = self._claim = _Compensation(undo)
        self._undos.append(entry)
        result = await call
        entry.taken = True
        return result

    def commit(self) -> None:
        """Keeps what has been done up to now."""
        if not self.committed:
            self.committed, self.committed_after = True, self.told
        for undo in self._undos:
            if undo.taken:
                undo.drop()
        self._undos = [undo for undo in self._undos if not undo.taken]

    # ------------------------------------------------------------------------------------------------------ how it ends

    def _returned(self, main: asyncio.Task[Any]) -> None:
        """Takes the body's ending, and winds up the tasks and undos that it leaves behind."""
        if self._closed:
            return
        error = CancelledError() if main.cancelled() else main.exception()
        ending: Ending
        if error is None:
            ending = Returned(main.result())
        elif isinstance(error, Again):
            ending = Replaced(error.again)
        elif (refusal := _refusal_of(error)) is None:
            self.ending = Failed(error)
            return
        elif self.committed:
            self.ending = Failed(RuntimeError(f"it was refused after commit(), when there was no way back: {refusal}"))
            return
        else:
            ending = BodyRefused(refusal)
        undo_all = isinstance(ending, BodyRefused)
        if self.loop.tasks or (undo_all and self._undos) or not all(undo.taken for undo in self._undos):
            unwinding = self.loop.create_task(self._unwind(undo_all=undo_all))
            unwinding.add_done_callback(lambda task: self._unwound(task, ending))
        else:
            self.ending = ending

    def _unwound(self, unwinding: asyncio.Task[None], ending: Ending) -> None:
        if not self._closed:
            error = None if unwinding.cancelled() else unwinding.exception()
            self.ending = ending if error is None else Failed(error)

    async def _unwind(self, *, undo_all: bool) -> None:
        """Cancels what still runs, and undoes what has come to nothing, the newest first."""
        left = [task for task in self.loop.tasks if task is not asyncio.current_task()]
        for task in left:
            task.cancel()
        if left:
            await asyncio.wait(left)
        while self._undos:
            undo = self._undos[-1]
            step = undo.step
            if step is not None and step.outcome is None:
                # It may yet happen.
                step.settled = self.loop.create_future()
                await step.settled
            self._undos.pop()
            if step is None or step.outcome is None or step.surely_refused or (undo.taken and not undo_all):
                undo.drop()
                continue
            try:
                await undo.call(step.outcome, step.value)
            except Rejected as refusal:
                self.not_undone.append((step.key, str(refusal)))


def _nothing(_: bytes) -> None:
    pass


def current_execution() -> Execution | None:
    """The execution whose body runs here, if one does."""
    loop = body_loop()
    return None if loop is None else loop.owner  # type: ignore[return-value]


def _refusal_of(error: BaseException) -> Rejected | None:
    """The refusal that an error of the body stands for; ``None``: it is no refusal."""
    errors = list(_leaves(error))
    for each in errors:
        if not isinstance(each, Rejected | TimeoutError | CancelledError):
            return None
    first = next((each for each in errors if isinstance(each, Rejected)), errors[0])
    if isinstance(first, Rejected):
        return first
    return RunCancelled("the run was cancelled") if isinstance(first, CancelledError) else RunCancelled("time was up")


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for each in cast("BaseExceptionGroup[BaseException]", error).exceptions:
            yield from _leaves(each)
    else:
        yield error
