"""Slow processes: their callbacks run in turns and take time, while other processes go on."""

import asyncio
from collections.abc import Iterator
from math import inf, nan

import pytest

from actorkit import Event, PersistentActor, State, applies, command
from actorkit.testing.simulation import CpuSettings, NodeSettings, World, spend_cpu
from actorkit.testing.simulation.loop import SimulatedLoop
from actorkit.testing.simulation.process import Process

pytestmark = pytest.mark.thorough


@pytest.fixture
def loop() -> Iterator[SimulatedLoop]:
    loop = SimulatedLoop()
    yield loop
    loop.close()
    assert loop.unhandled == []


@pytest.fixture
def slow(loop: SimulatedLoop) -> Process:
    return loop.new_process("slow", cpu=CpuSettings(turn_s=10, callback_s=1))


def run_for(loop: SimulatedLoop, seconds: float) -> None:
    loop.run_until_complete(asyncio.sleep(seconds))


def test_each_turn_and_each_callback_takes_time(loop: SimulatedLoop, slow: Process) -> None:
    times: list[float] = []

    def note() -> None:
        times.append(loop.time())

    with loop.inside(slow):
        loop.call_soon(loop.call_soon, note)
        loop.call_soon(note)
        loop.call_soon(note).cancel()
        loop.call_soon(note)
    run_for(loop, 100)
    assert times == [12, 13, 24]
    assert slow.cpu is not None
    assert slow.cpu.turns == 2
    assert slow.cpu.busy_s == 24


def test_what_becomes_ready_in_a_turn_waits_and_runs_in_the_order_of_asyncio(
    loop: SimulatedLoop, slow: Process
) -> None:
    ran: list[str] = []
    with loop.inside(slow):
        loop.call_later(1, ran.append, "timer")
        loop.call_soon(ran.append, "first")
        loop.call_soon(loop.call_soon, ran.append, "soon")
        loop.call_soon(ran.append, "last")
    loop.call_in(slow, 2, ran.append, "message")
    run_for(loop, 100)
    assert ran == ["first", "last", "soon", "message", "timer"]


def test_all_clocks_advance_within_a_callback_and_other_processes_go_on(loop: SimulatedLoop, slow: Process) -> None:
    seen: dict[str, float] = {}

    def note(name: str) -> None:
        seen[name] = loop.time()

    def work() -> None:
        wall_us = slow.clock.wall_us()
        spend_cpu(20)
        note("loop")
        seen["lease"] = slow.clock.lease_s()
        seen["wall"] = (slow.clock.wall_us() - wall_us) / 1e6
        loop.call_in(loop.world, 1, note, "sent")

    loop.call_in(slow, 0, work)
    loop.call_in(slow, 15, note, "same process")
    loop.call_in(loop.world, 15, note, "other process")
    run_for(loop, 100)
    assert seen == {"loop": 31, "lease": 31, "wall": 20, "sent": 32, "same process": 42, "other process": 15}


def test_a_crash_ends_a_turn(loop: SimulatedLoop, slow: Process) -> None:
    ran: list[int] = []
    for number in range(5):
        loop.call_in(slow, 0, ran.append, number)
    loop.call_later(11.5, loop.crash, slow)
    run_for(loop, 100)
    assert ran == [0, 1]


def test_the_clock_does_not_go_back_if_the_machine_is_suspended_during_a_callback(
    loop: SimulatedLoop, slow: Process
) -> None:
    times: list[float] = []
    for _ in range(2):
        loop.call_in(slow, 0, lambda: times.append(loop.time()))
    run_for(loop, 5)
    slow.clock.sleep()
    loop.pause(slow)
    run_for(loop, 50)
    assert times == [11]
    slow.clock.wake()
    loop.retime(slow.clock)
    loop.resume(slow)
    run_for(loop, 50)
    assert times == [11, 12]


def test_spending_does_nothing_outside_a_slow_process(loop: SimulatedLoop) -> None:
    async def main() -> float:
        spend_cpu(5)
        return loop.time()

    spend_cpu(5)
    assert loop.run_until_complete(main()) == 0


@pytest.mark.parametrize("seconds", [-1, inf, nan])
def test_an_impossible_cost_is_refused(seconds: float) -> None:
    with pytest.raises(ValueError, match="seconds"):
        spend_cpu(seconds)
    with pytest.raises(ValueError, match="turn_s"):
        CpuSettings(turn_s=seconds)
    with pytest.raises(ValueError, match="callback_s"):
        CpuSettings(callback_s=seconds)


class Milled(Event, name="milled"):
    pass


class Flour(State):
    sacks: int = 0

    @applies(Milled)
    def milled(self, event: Milled) -> None:
        spend_cpu(0.02)
        self.sacks += 1


class Mill(PersistentActor[Flour, Milled], name="mill"):
    @command
    def grind(self) -> None:
        self.emit(Milled())


async def grind_fifty_times(world: World) -> float:
    mill = world.client("client").get(Mill, "m")
    await mill.grind()
    began_s = world.loop.now_s
    await asyncio.gather(*(mill.grind() for _ in range(50)))
    return world.loop.now_s - began_s


def test_slow_nodes_have_a_peak_rate_and_one_seed_gives_one_run() -> None:
    settings = NodeSettings(entities=[Mill], cpu=CpuSettings())
    first = World(1, settings, nodes=2)
    second = World(1, settings, nodes=2)
    assert 1.0 < first.run(grind_fifty_times) < 1.5
    assert first.findings() == []
    second.run(grind_fifty_times)
    assert first.digest == second.digest


def test_nodes_are_not_slow_by_default() -> None:
    assert World(1, NodeSettings(entities=[Mill]), nodes=2).run(grind_fifty_times) < 0.2
