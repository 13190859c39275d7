"""Stopping: order, deadline, cancellation."""

import asyncio
import sys
from typing import Any

import pytest

from actorkit import logs
from actorkit.actor import Actor, ActorRef
from actorkit.actor.runtime import ActorRuntime
from actorkit.clock import SystemClock
from actorkit.errors import ConfigurationError, HandlerFailed, OutcomeUnknown, Unavailable

from .conftest import EvenRandomness, Recorder


class Node(Actor[Any]):
    """A small tree; leaves may take their time to stop, or never stop."""

    def __init__(self, log: list[str], depth: int, *, stopping_s: float = 0.0) -> None:
        self.log = log
        self.depth = depth
        self.stopping_s = stopping_s

    def started(self) -> None:
        for number in range(2 if self.depth else 0):
            node = Node(self.log, self.depth - 1, stopping_s=self.stopping_s)
            self.context.spawn(lambda node=node: node, f"{number}")  # type: ignore[misc]

    async def receive(self, message: asyncio.Future[Any]) -> Any:
        try:
            return await message
        except asyncio.CancelledError:
            self.log.append(f"cancelled {self.context.path}")
            raise

    async def stopped(self) -> None:
        await asyncio.sleep(self.stopping_s)
        self.log.append(self.context.path)


def fresh() -> ActorRuntime:
    return ActorRuntime(clock=SystemClock(), randomness=EvenRandomness())


def now() -> float:
    return asyncio.get_running_loop().time()


async def test_children_stop_before_their_parents() -> None:
    runtime, log = fresh(), list[str]()
    runtime.spawn(lambda: Node(log, 2, stopping_s=0.1), "tree")
    await asyncio.sleep(0.01)
    assert len(runtime) == 7
    await runtime.shutdown(5.0)
    assert len(runtime) == 0
    assert len(log) == 7
    for path in log:
        parent = path.rpartition("/")[0]
        assert not parent or log.index(parent) > log.index(path)


async def test_stop_waits_for_the_running_handler_and_its_reply_arrives() -> None:
    runtime, log = fresh(), list[str]()
    ref = runtime.spawn(lambda: Node(log, 0), "node")
    gate: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    running, waiting = ref.ask(gate), ref.ask(gate)
    await asyncio.sleep(0.01)
    stop = asyncio.create_task(runtime.stop(ref))
    await asyncio.sleep(0.5)
    assert not stop.done()
    gate.set_result("answered")
    await stop
    assert await running == "answered"
    with pytest.raises(Unavailable):
        await waiting
    await runtime.stop(ref)
    await runtime.shutdown(1.0)


async def test_nothing_expires_after_the_shutdown() -> None:
    class Item:
        def expire(self) -> None:
            raise AssertionError

    runtime = fresh()
    runtime.deadlines.within(5.0)[Item()] = None
    await runtime.shutdown(1.0)
    await asyncio.sleep(10)
    assert len(runtime.deadlines) == 0


async def test_what_has_not_stopped_at_the_deadline_is_cancelled(capsys: pytest.CaptureFixture[str]) -> None:
    logs.configure(stream=sys.stdout)
    runtime, log = fresh(), list[str]()
    stuck, idle = runtime.spawn(lambda: Node(log, 0), "stuck"), runtime.spawn(lambda: Node(log, 0), "idle")
    gate: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    running, waiting = stuck.ask(gate, deadline_s=60.0), stuck.ask(gate, deadline_s=60.0)
    await asyncio.sleep(0.01)
    begin = now()
    await runtime.shutdown(2.0)
    assert now() - begin == pytest.approx(2.0, abs=0.15)
    assert isinstance(running.exception(), OutcomeUnknown)
    assert isinstance(waiting.exception(), Unavailable)
    assert log == ["/idle", "cancelled /stuck", "/stuck"]
    assert len(runtime) == 0
    assert "/stuck" in capsys.readouterr().out
    with pytest.raises(Unavailable):
        await idle.ask(gate)
    assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("/")]


async def test_the_parents_of_what_is_cancelled_at_the_deadline_stop_after_it() -> None:
    runtime, log = fresh(), list[str]()
    parents = [Node(log, 1), Node(log, 1)]
    refs = [runtime.spawn(lambda parent=parent: parent) for parent in parents]  # type: ignore[misc]
    await asyncio.sleep(0.01)
    never: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    # One waits for its child, the other one is stuck itself.
    asks = [parents[0].context.children[0].ask(never, deadline_s=60.0), refs[1].ask(never, deadline_s=60.0)]
    await runtime.shutdown(1.0)
    assert [type(ask.exception()) for ask in asks] == [OutcomeUnknown, OutcomeUnknown]
    assert log == ["/$1/1", "cancelled /$1/0", "cancelled /$2", "/$1/0", "/$2/0", "/$2/1", "/$1", "/$2"]
    assert len(runtime) == 0


async def test_a_handler_that_ignores_its_cancellation_does_not_hold_the_shutdown_up(
    capsys: pytest.CaptureFixture[str],
) -> None:
    logs.configure(stream=sys.stdout)
    runtime = fresh()
    gate: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    class Stubborn(Actor[None]):
        async def receive(self, message: None) -> None:
            while not gate.done():
                try:
                    await asyncio.shield(gate)
                except asyncio.CancelledError:
                    continue

    ask = runtime.spawn(Stubborn, "stubborn").ask(None, deadline_s=60.0)
    await asyncio.sleep(0.01)
    begin = now()
    await runtime.shutdown(1.0)
    assert now() - begin == pytest.approx(1.1, abs=0.01)
    assert isinstance(ask.exception(), OutcomeUnknown)
    assert "ignores its cancellation" in capsys.readouterr().out
    gate.set_result(None)
    await asyncio.sleep(0.01)


async def test_whoever_cancels_all_tasks_has_every_actor_stop_in_order() -> None:
    runtime, log = fresh(), list[str]()
    ref = runtime.spawn(lambda: Node(log, 1, stopping_s=0.1), "tree")
    gate: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    running = ref.ask(gate)
    await asyncio.sleep(0.01)
    # As ``asyncio.run`` does when it ends.
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert isinstance(running.exception(), OutcomeUnknown)
    assert [log[0], *sorted(log[1:3]), *log[3:]] == ["cancelled /tree", "/tree/0", "/tree/1", "/tree"]
    assert len(runtime) == 0


async def test_a_handler_that_suppresses_its_cancellation_is_the_last_one(runtime: ActorRuntime) -> None:
    class Stubborn(Recorder):
        async def receive(self, message: Any) -> object:
            try:
                await asyncio.sleep(10)
            except asyncio.CancelledError:
                return "went on"
            return "slept"

    ref = runtime.spawn(Stubborn, "stubborn")
    running, waiting = ref.ask(1, deadline_s=60.0), ref.ask(2, deadline_s=60.0)
    await asyncio.sleep(0.01)
    (task,) = [task for task in asyncio.all_tasks() if task.get_name() == "/stubborn"]
    task.cancel()
    await asyncio.wait([task])
    assert running.result() == "went on"
    assert isinstance(waiting.exception(), Unavailable)


@pytest.mark.parametrize("exit", [SystemExit, KeyboardInterrupt])
@pytest.mark.parametrize("how", ["plain", "async"])
def test_an_exit_from_a_handler_ends_the_program_and_its_actor_is_still_stopped(
    exit: type[BaseException], how: str
) -> None:
    log: list[str] = []
    asks: list[asyncio.Future[Any]] = []

    class Exiting(Actor[str]):
        def receive(self, message: str) -> Any:
            return self.leave() if message == "async" else self.leave_now()

        async def leave(self) -> None:
            self.leave_now()

        def leave_now(self) -> None:
            raise exit

        async def stopped(self) -> None:
            await asyncio.sleep(0)
            log.append("stopped")

    async def main() -> None:
        runtime = fresh()
        asks.append(runtime.spawn(Exiting).ask(how))
        try:
            await asyncio.wait(asks)
            await asyncio.sleep(10)
        finally:
            await runtime.shutdown(1.0)

    with pytest.raises(exit):
        asyncio.run(main())
    assert isinstance(asks[0].exception(), HandlerFailed)
    assert log == ["stopped"]


async def test_a_system_without_plain_actors_has_no_task_for_them() -> None:
    before = asyncio.all_tasks()
    runtime = fresh()
    assert asyncio.all_tasks() == before
    await runtime.shutdown(1.0)


async def test_a_shutdown_ends_a_start_and_a_backoff_too() -> None:
    runtime = fresh()

    class NeverStarts(Recorder):
        async def started(self) -> None:
            await asyncio.Event().wait()

    def fail(_: Recorder) -> None:
        raise ValueError

    starting, failing = runtime.spawn(NeverStarts), runtime.spawn(Recorder)
    asks: list[asyncio.Future[Any]] = [starting.ask("waits"), failing.ask(fail)]
    await asyncio.wait(asks[1:])
    asks.append(failing.ask("waits, too"))
    await runtime.shutdown(0.01)
    assert [type(ask.exception()) for ask in asks] == [Unavailable, HandlerFailed, Unavailable]
    assert len(runtime) == 0


async def test_nothing_is_spawned_any_more_and_a_second_shutdown_is_harmless() -> None:
    runtime = fresh()
    actor = Recorder()
    await runtime.spawn(lambda: actor, "parent").ask("ready")
    await runtime.shutdown(1.0)
    await runtime.shutdown(1.0)
    with pytest.raises(ConfigurationError):
        runtime.spawn(Recorder)
    with pytest.raises(ConfigurationError):
        actor.context.spawn(Recorder)


async def test_an_actor_stops_itself_and_its_children_but_no_one_else() -> None:
    runtime, log = fresh(), list[str]()
    ref, other = runtime.spawn(Recorder), runtime.spawn(Recorder, "other")
    child: ActorRef[Any] = await ref.ask(lambda actor: actor.context.spawn(lambda: Node(log, 0), "child"))
    await ref.ask(lambda actor: actor.context.stop(child))

    def stop_other(actor: Recorder) -> None:
        with pytest.raises(ConfigurationError):
            actor.context.stop(other)

    await ref.ask(stop_other)
    await asyncio.sleep(0.01)
    assert log == [child.path]
    await ref.ask(lambda actor: actor.context.stop())
    with pytest.raises(Unavailable):
        await ref.ask("gone")
    await runtime.shutdown(1.0)
