"""Workflow functions as data, and the interpreter that executes them on the reference model and on the real engine."""

import asyncio
import sys
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Literal, TypeAlias
from zlib import crc32

import msgspec

from actorkit import Rejected, Request

TICK_S = 100
RETRY_S = 237
NEVER = 99
"""A number of ticks that stands for a time beyond any date."""
IN_BACKGROUND = "failed in the background:"

Undo: TypeAlias = Literal["", "call", "step", "rejected step", "by result"]


@dataclass
class Question(Request[str]):
    number: int


class _Node(msgspec.Struct, tag=True, frozen=True, repr_omit_defaults=True):
    pass


class Step(_Node):
    """A ``@step``. The kinds ``exhausted`` and ``kills`` have limited attempts, and every attempt fails at once.

    ``final`` raises an error that its retry policy makes final. ``holds`` and ``delayed`` meet a short outage, and work
    after a ``resume``. ``delayed`` also tries again after ``RETRY_S``.
    """

    ticks: int = 1
    kind: Literal[
        "ok", "rejected", "flaky", "meets cancellation", "exhausted", "kills", "final", "holds", "delayed"
    ] = "ok"
    undo: Undo = ""


class Call(_Node):
    """A command of an entity."""

    rejected: bool = False
    undo: Undo = ""


class Wait(_Node):
    """Waits for a ``Ping``, or with ``about`` for an ``Approval``."""

    about: str = ""


class Poll(_Node):
    """Takes a pending ``Ping`` under a timeout of zero."""


class Background(_Node):
    """Executes ``part`` in a task, which may then fail. With ``before``, the task is awaited after that node."""

    part: Node
    error: Literal["", "bug", "rejection"] = ""
    before: Node | None = None


class Survive(_Node):
    """Catches a cancellation, cleans up, and goes on."""

    part: Node
    cleanup: Node


class Receive(_Node):
    """Executes ``part`` in the block of a ``Question``, and then replies."""

    part: Node


class Tag(_Node):
    """Sets an attribute to this node's label, or removes it."""

    name: str = "stage"
    removes: bool = False


class Sleep(_Node):
    ticks: int = 1


class Reject(_Node):
    pass


class Bug(_Node):
    """A defect that the next deployment fixes. The reference model runs the fixed code."""


class Garbled(_Node):
    """A step whose bad result holds the run until an operator rewinds it. ``limited``: the step needs the permit."""

    ticks: int = 1
    limited: bool = False


class Limited(_Node):
    """Holds the one permit that all runs share."""

    part: Node


class Series(_Node):
    parts: tuple[Node, ...]


class Parallel(_Node):
    how: Literal["gather", "task group", "race", "as completed"]
    parts: tuple[Node, ...]


class Timeout(_Node):
    ticks: int
    part: Node


class Catch(_Node):
    """Goes on after a rejection or a timeout."""

    part: Node


class Finally(_Node):
    part: Node
    cleanup: Node


class Pages(_Node):
    """Executes ``part`` for both items of an async generator that has ``cleanup`` in a ``finally`` block."""

    part: Node
    cleanup: Node


class Child(_Node):
    program: Program
    detached: bool = False
    undo: Undo = ""


Node: TypeAlias = (
    Step
    | Call
    | Wait
    | Poll
    | Background
    | Survive
    | Receive
    | Tag
    | Sleep
    | Reject
    | Bug
    | Garbled
    | Limited
    | Series
    | Parallel
    | Timeout
    | Catch
    | Finally
    | Pages
    | Child
)


class Program(msgspec.Struct, frozen=True, repr_omit_defaults=True):
    body: Node
    after_commit: Node | None = None
    again: int = 0
    """How often the run calls ``again``."""
    finale: bool = False
    """True: the body is followed by the step ``.last``, during which a task receives every ``Ping``."""


class Timing(msgspec.Struct, frozen=True):
    """Turns ticks into seconds, so that no two things happen at the same time."""

    salt: int = 0
    careful: bool = False
    """True: sleep before everything that takes no time, and close async generators explicitly."""

    def seconds(self, label, ticks):
        return ticks * TICK_S + crc32(f"{self.salt} {label}".encode()) * 7919 % TICK_S


class Job(msgspec.Struct, frozen=True):
    """The argument of a run. Every label of its effects starts with ``name``."""

    name: str
    program: Program
    timing: Timing


def _is_cleanup(label):
    return ".finally" in label or ".close" in label


def _is_task_cancelled():
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _is_cancellation(error):
    """True also for an error that a cleanup has raised while it handled a cancellation."""
    if isinstance(error, TimeoutError) and error.__cause__ is not None:
        return _is_cancellation(error.__cause__.__context__)
    return error is not None and (isinstance(error, asyncio.CancelledError) or _is_cancellation(error.__context__))


class Interpreter:
    """The workflow function. ``host`` supplies steps, entities, signals and children; everything else is asyncio."""

    def __init__(self, host, job):
        self._host = host
        self._job = job
        self._seen = []
        self._committed = False
        self.cleanups = 0
        """The number of blocks that are handling a cancellation."""
        self.kept = []
        """The tasks that the function means to await later."""

    async def run(self):
        """Returns everything that the function has seen, in order."""
        job, program = self._job, self._job.program
        self._main = asyncio.current_task()
        await self._execute(program.body, job.name)
        if program.finale:
            listener = asyncio.create_task(self._listen())
            await self._execute(Step(), f"{job.name}.last")
            listener.cancel()
        if program.after_commit is not None:
            self._host.commit()
            self._committed = True
            await self._execute(Catch(program.after_commit), f"{job.name}.committed")
        if program.again:
            rest = msgspec.structs.replace(program, again=program.again - 1)
            self._host.again(Job(f"{job.name}+", rest, job.timing))
        return list(self._seen)

    async def _listen(self):
        while True:
            self._seen.append(f"the listener got signal {await self._host.wait('')}")

    def _seconds(self, label, ticks):
        if ticks == NEVER:
            return (1e13, float("inf"))[len(label) // 2 % 2]
        return self._job.timing.seconds(label, ticks)

    @property
    def _memo(self):
        """Goes into each effect, so that a run without a result also shows what it has seen."""
        return self._seen[-1] if self._seen else "nothing"

    async def _execute(self, node, label):
        host = self._host
        if host.is_over:
            # The scenario has ended, and the garbage collector runs a ``finally`` block.
            return
        if self._job.timing.careful and isinstance(
            node, Step | Call | Wait | Poll | Receive | Reject | Child | Garbled | Limited
        ):
            await asyncio.sleep(self._seconds(f"before {label}", 1))
        match node:
            case Step(ticks, kind, undo):
                await self._do(host.step(label, self._memo, self._seconds(label, ticks), kind), undo, label)
            case Call(rejected, undo):
                await self._do(host.call(label, self._memo, rejected), undo, label)
            case Wait(about):
                self._seen.append(f"{label} got signal {await host.wait(about)}")
            case Poll():
                with suppress(TimeoutError):
                    async with asyncio.timeout(0):
                        self._seen.append(f"{label} took signal {await host.take()}")
                await host.settle()
            case Background(part, error, None):
                asyncio.create_task(self._in_background(part, error, label))  # noqa: RUF006
            case Background(part, error, before):
                task = asyncio.create_task(self._in_background(part, error and "rejection", label))
                self.kept.append(task)
                await self._execute(before, f"{label}.before")
                await task
            case Survive(part, cleanup):
                try:
                    await self._execute(part, f"{label}.s")
                except asyncio.CancelledError:
                    await self._clean_up(cleanup, f"{label}.finally")
                    if asyncio.current_task() is not self._main:
                        raise
            case Receive(part):
                async with host.receive() as request:
                    self._seen.append(f"{label} got request {request.value.number}")
                    await self._execute(part, f"{label}.r")
                    request.reply(self._memo)
            case Tag(name, removes):
                host.set_attributes(**{name: None if removes else label})
            case Sleep(ticks):
                await asyncio.sleep(self._seconds(label, ticks))
            case Reject():
                raise Rejected(label)
            case Bug():
                # In another task, ``gather`` could swallow the defect, and then it would change the result.
                if asyncio.current_task() is self._main:
                    host.bug()
            case Garbled(ticks, limited):
                # A cleanup that depends on a step's result runs even while a defect passes through it.
                if asyncio.current_task() is self._main and not _is_cleanup(label):
                    await host.garbled(label, self._seconds(label, ticks), limited)
            case Limited(Wait() as part) if _is_cleanup(label):
                # The engine cannot see past a wait whether a defect passes through, and would ask for the permit.
                await self._execute(part, label)
            case Limited(part):
                async with host.permit():
                    await self._execute(part, f"{label}.l")
            case Series(parts):
                for number, part in enumerate(parts):
                    await self._execute(part, f"{label}.{number}")
            case Parallel(how, parts):
                await self._parallel(how, [self._execute(part, f"{label}.{n}") for n, part in enumerate(parts)])
            case Timeout(ticks, part):
                async with asyncio.timeout(self._seconds(label, ticks)):
                    await self._execute(part, f"{label}.t")
            case Catch(part):
                try:
                    await self._execute(part, f"{label}.c")
                except* Rejected, TimeoutError:
                    self._seen.append(f"{label} caught")
            case Finally(part, cleanup):
                try:
                    await self._execute(part, f"{label}.try")
                finally:
                    await self._clean_up(cleanup, f"{label}.finally")
            case Pages(part, cleanup):
                await self._read_pages(part, cleanup, label)
            case Child(program, detached, undo):
                job = Job(f"{label}.child", program, self._job.timing)
                if detached:
                    await host.start_child(job)
                else:
                    await self._do(host.child(job), undo, label)

    async def _clean_up(self, cleanup, label):
        # A ``finally`` block also counts if the task has caught its cancellation before.
        count = _is_cancellation(sys.exception()) or (not self._host.is_over and _is_task_cancelled())
        self.cleanups += count
        try:
            await self._execute(cleanup, label)
        finally:
            self.cleanups -= count
            self._host.cleanup_ended()

    async def _in_background(self, part, error, label):
        await self._execute(Catch(part), f"{label}.b")
        if error:
            raise {"bug": ValueError, "rejection": Rejected}[error](f"{IN_BACKGROUND} {label}")

    async def _do(self, call, undo, label):
        host, name = self._host, f"undo {label}"
        if not undo or self._committed:
            result = await call
        elif undo == "by result":
            result = await host.do(call, undo=lambda got: host.step(name, str(got), self._seconds(name, 1), "ok"))
        elif undo == "call":
            result = await host.do(call, undo=host.call(name, "", False))
        else:
            kind = "ok" if undo == "step" else "rejected"
            result = await host.do(call, undo=host.step(name, "", self._seconds(name, 1), kind))
        self._seen.append(f"{label} returned {result}")

    async def _parallel(self, how, parts):
        if how == "gather":
            await asyncio.gather(*parts)
        elif how == "task group":
            async with asyncio.TaskGroup() as group:
                for part in parts:
                    group.create_task(part)
        elif how == "as completed":
            for next_done in self._host.as_completed(parts):
                await next_done
        else:
            tasks = [asyncio.create_task(part) for part in parts]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _read_pages(self, part, cleanup, label):
        async def pages():
            try:
                yield 0
                yield 1
            finally:
                await self._clean_up(cleanup, f"{label}.close")

        if self._job.timing.careful:
            async with aclosing(pages()) as opened:
                async for page in opened:
                    await self._execute(part, f"{label}.{page}")
        else:
            async for page in pages():
                await self._execute(part, f"{label}.{page}")
