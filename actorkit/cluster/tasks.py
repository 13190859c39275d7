"""Cluster tasks: coroutines of the program that run on one node at a time.

Each node that has a task publishes a ``TaskReport`` in its heartbeats, from the first one on. Of those nodes, the one
that joined first runs the task, while its lease is valid. Nodes of other programs and releases publish no report, so
they never hold the task up. A node passes the task on only by leaving the cluster or by withdrawing its report for
good. The task therefore moves to ever younger members, and a member's number serves as the fencing token.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from traceback import extract_tb
from typing import Any, Final, TypeAlias

import msgspec

from actorkit._util.backoff import backoff_s
from actorkit._util.introspection import signature_of
from actorkit._util.tasks import Tasks, log_crash
from actorkit.cluster.cluster import Cluster
from actorkit.cluster.member import Status
from actorkit.errors import ConfigurationError
from actorkit.logs import get_logger

TaskFunction: TypeAlias = Callable[[Any, int], Awaitable[object]]
TaskFunctions: TypeAlias = Sequence[TaskFunction] | Mapping[str, TaskFunction]

TASK_FACT: Final = "task."
"""The prefix of the fact that holds a ``TaskReport``. The task's name follows."""
_RESTART_FIRST_S: Final = 0.1
_RESTART_MAX_S: Final = 30.0
_CLEAN_UP_MAX_S: Final = 5.0
_WAIT_MIN_S: Final = 0.001

_log = get_logger("actorkit.cluster")


class TaskReport(msgspec.Struct):
    """The state of a task on one node."""

    status: str = "standby"
    restarts: int = 0
    last_error: str = ""


def tasks_by_name(given: TaskFunctions) -> dict[str, TaskFunction]:
    """Check the argument ``tasks`` of ``ActorSystem``. Raises ``ConfigurationError``."""
    named = given.items() if isinstance(given, Mapping) else [(getattr(each, "__name__", ""), each) for each in given]
    tasks: dict[str, TaskFunction] = {}
    for name, function in named:
        try:
            signature_of(function).bind("system", "fence")
        except TypeError:
            raise ConfigurationError(
                f"The task {name or type(function).__name__!r} cannot be called with the system and a fencing token. "
                "Pass a function such as `async def consume(system, fence)`, without calling it."
            ) from None
        if name in tasks or name in ("", "<lambda>"):
            raise ConfigurationError(
                f"The task {name or type(function).__name__!r} has no name of its own. Name the tasks in a dict, as in "
                "tasks={'orders': consume}."
            )
        tasks[name] = function
    return tasks


class ClusterTask:
    """Runs one task whenever it is this node's turn. Create it before the cluster's first heartbeat."""

    def __init__(self, cluster: Cluster, name: str, function: TaskFunction, system: object) -> None:
        self._cluster = cluster
        self._name = name
        self._fact = TASK_FACT + name
        self._function = partial(function, system)
        self._report = TaskReport()
        self._is_stopping = False
        self._changed = asyncio.Event()
        self._supervisor = Tasks("actorkit.cluster_task", log_crash)
        self._calls = Tasks(name, self._failed)
        module = getattr(self._function.func, "__module__", "")
        self._module_fact = f"task_module.{name}/{module}"
        self._has_warned = False
        cluster.facts[self._module_fact] = ""
        self._publish("standby")
        cluster.subscribe(self._changed.set)
        self._supervisor.begin(self._supervise())

    async def stop(self) -> None:
        """End the task, and pass it on."""
        self._is_stopping = True
        self._changed.set()
        await self._supervisor.wait()

    def _publish(self, status: str) -> None:
        self._report.status = status
        self._cluster.facts[self._fact] = msgspec.json.encode(self._report).decode()

    def _must_withdraw(self) -> bool:
        """A leaving node keeps the task while no other node could take it."""
        has_successor = any(each.status is not Status.LEAVING for each in self._cluster.others_with(self._fact))
        return self._is_stopping or (self._cluster.myself.status is Status.LEAVING and has_successor)

    def _is_first(self) -> bool:
        return all(self._cluster.myself.number < each.number for each in self._cluster.others_with(self._fact))

    def _fence(self) -> int | None:
        """Return the fencing token if the task should run on this node now."""
        may_run = self._cluster.valid() and not self._cluster.joining_state and not self._must_withdraw()
        return self._cluster.myself.number if may_run and self._is_first() else None

    async def _next_change(self, timeout_s: float | None = None) -> None:
        self._changed.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(None if timeout_s is None else max(timeout_s, _WAIT_MIN_S)):
                await self._changed.wait()

    async def _supervise(self) -> None:
        while not self._must_withdraw():
            if (fence := self._fence()) is not None:
                await self._take_turn(fence)
                continue
            if self._is_first() and any(each.status is Status.UP for each in self._cluster.others_with(self._fact)):
                self._cluster.give_way(f"it cannot finish joining, and holds up the task {self._name}")
            self._check_name()
            await self._next_change()
        del self._cluster.facts[self._fact]
        self._cluster.look()

    def _check_name(self) -> None:
        """Warn once if another node has a task of this name from another module. It may be a different task."""
        same = self._cluster.others_with(self._module_fact)
        nodes = [each.node.name for each in self._cluster.others_with(self._fact) if each not in same]
        if nodes and not self._has_warned:
            self._has_warned = True
            _log.warning("cluster.task_name_shared", task=self._name, nodes=nodes)

    async def _take_turn(self, fence: int) -> None:
        _log.info("cluster.task_started", task=self._name, fence=fence)
        now_s = asyncio.get_running_loop().time
        failures = 0
        while self._fence() == fence:
            started_s = now_s()
            await self._run(fence)
            failures = 1 if now_s() - started_s >= _RESTART_MAX_S else failures + 1
            restart_s = now_s() + backoff_s(failures, _RESTART_FIRST_S, _RESTART_MAX_S)
            while self._fence() == fence and now_s() < restart_s:
                await self._next_change(restart_s - now_s())
        if not self._must_withdraw():
            _log.warning("cluster.task_lease_lost", task=self._name)
        self._publish("standby")

    async def _run(self, fence: int) -> None:
        """Run the function once, until it ends or this node's turn does."""
        self._publish("running")
        call = self._call(fence)
        running = self._calls.begin(call)
        running.add_done_callback(lambda _: self._changed.set())
        while not running.done() and self._fence() == fence:
            await self._next_change(self._cluster.lease_left_s)
        if running.done():
            self._report.last_error = _outcome(running)
            self._report.restarts += 1
            self._publish("restarting")
            _log.warning("cluster.task_restarting", task=self._name, why=self._report.last_error)
            return
        self._calls.cancel()
        await asyncio.wait([running], timeout=_CLEAN_UP_MAX_S)
        if not running.done():
            _log.error("cluster.task_not_cancelled", task=self._name, waited_s=_CLEAN_UP_MAX_S)
            # A closed coroutine is never resumed, so it can neither overlap with its successor nor block the exit.
            with suppress(Exception):
                call.close()
            running.cancel()

    async def _call(self, fence: int) -> None:
        await self._function(fence)

    def _failed(self, name: str, error: BaseException) -> None:
        # After this node's turn, an error only says that the coroutine was closed.
        if self._report.status != "standby":
            _log.error("cluster.task_failed", task=name, exc_info=error)


def _outcome(ended: asyncio.Task[None]) -> str:
    """Describe how a task has ended. An error's message is left out, because it may hold a secret."""
    if ended.cancelled():
        return "It was cancelled."
    if (error := ended.exception()) is None:
        return "It returned."
    frame = extract_tb(error.__traceback__, limit=2)[-1]
    return f"{type(error).__name__} in {frame.name}, line {frame.lineno}."
