"""Delays count from the wall clock after a clock that was ahead has been corrected."""

import asyncio
from datetime import datetime, timedelta
from itertools import pairwise

import msgspec
import pytest

from actorkit import Debounce, Event, PersistentActor, Run, State, applies, command, query, step, workflow
from actorkit._util.unix_time import from_unix_us
from actorkit.limits import Limit, Rule
from actorkit.persistence.calls import NOWHERE, Call
from actorkit.persistence.decision import current_decision
from actorkit.persistence.records import StoredCall, StoredReminder, decode_stored_call, decode_stored_reminder
from actorkit.persistence.reminders import set_reminder
from actorkit.persistence.stored_timers import BEAT
from tests.workflow.kit import restarted

pytestmark = pytest.mark.thorough

DAY_S, MONTH_S = 86_400, 30 * 86_400
DELAY = timedelta(minutes=10)


class Rang(Event):
    at: datetime


class Planned(Event):
    due: datetime


class Rings(State):
    times: tuple[datetime, ...] = ()
    due: datetime | None = None

    @applies(Planned)
    def planned(self, event: Planned) -> None:
        self.due = event.due

    @applies(Rang)
    def rang(self, event: Rang) -> None:
        self.times += (event.at,)


class Bell(PersistentActor[Rings, Rang | Planned], name="wrong-clock.Bell"):
    @command
    def ring(self, again: int = 0) -> None:
        self.emit(Rang(self.context.now))
        if again:
            self.remind("ring", self.ring(again - 1), after=DELAY)

    @command
    def ring_at(self, at: datetime | None = None) -> None:
        self.remind("ring", self.ring(), at=at or self.context.now + DELAY)

    @command
    def plan(self, due: datetime | None = None) -> None:
        self.emit(Planned(due or self.context.now + DELAY))

    @command
    def ring_when_due(self) -> None:
        self.remind("ring", self.ring(), at=self.state.due)

    @command
    def ring_other(self, id: str) -> None:
        self.remind("other", self.get(Bell, id).ring(), after=DELAY)

    @command
    def ring_regularly(self) -> None:
        """Store the reminder that ``context.every`` has stored up to release 0.9.0."""
        decision = current_decision()
        interval_us = DELAY // timedelta(microseconds=1)
        ring = self.ring()
        ring.close()
        beat = Call(NOWHERE, decision.entity.pid, BEAT, ("ring", interval_us, "ring", ring.encoded_args))
        set_reminder(decision, "ring", decision.time_us + interval_us, decision.stored(beat)[1])

    @query
    def times(self) -> tuple[datetime, ...]:
        return self.state.times


async def while_ahead(actor_system, work, ahead_s=MONTH_S):
    actor_system.clock.jump(ahead_s)
    await work()
    actor_system.clock.jump(-ahead_s)


async def rings_after(bell, seconds):
    """Return the number of rings after the first."""
    await asyncio.sleep(seconds)
    return len(await bell.times()) - 1


@pytest.mark.verifies("P14")
@pytest.mark.parametrize("ahead_s", [0, 60, MONTH_S])
async def test_a_cycle_keeps_its_pace_across_a_restart_and_sees_its_delays(actor_system, ahead_s):
    system = await actor_system(Bell)
    await while_ahead(actor_system, system.get(Bell, "b").ring, ahead_s)
    await system.get(Bell, "b").ring(3)
    bell = (await restarted(actor_system, system, Bell)).get(Bell, "b")
    assert [await rings_after(bell, seconds) for seconds in (590, 20, 600, 600, 1200)] == [1, 2, 3, 4, 4]
    times = (await bell.times())[1:]
    assert all(DELAY <= later - earlier < DELAY * 1.01 for earlier, later in pairwise(times))


@pytest.mark.parametrize("how", ["from now", "on the clock", "regularly"])
async def test_a_reminder_is_neither_early_nor_late(actor_system, how):
    bell = (await actor_system(Bell)).get(Bell, "b")
    await while_ahead(actor_system, bell.ring)
    if how == "regularly":
        await bell.ring_regularly()
    else:
        await bell.ring_at(None if how == "from now" else from_unix_us(actor_system.clock.wall_us()) + DELAY)
    rings = [await rings_after(bell, seconds) for seconds in (595, 10, 590, 10)]
    assert rings == [0, 1, 1, 2 if how == "regularly" else 1]


@pytest.mark.parametrize("ahead_s", [300, MONTH_S])
@pytest.mark.parametrize("how", ["from now", "in a transaction", "on the clock", "before the clock was ahead"])
async def test_a_time_from_the_state_is_neither_early_nor_late(actor_system, how, ahead_s):
    system = await actor_system(Bell)
    bell = system.get(Bell, "b")
    await bell.plan()
    await while_ahead(actor_system, bell.ring, ahead_s)
    if how == "from now":
        await bell.plan()
    elif how == "in a transaction":
        await system.atomically(bell.plan(), system.get(Bell, "c").plan())
    elif how == "on the clock":
        await bell.plan(from_unix_us(actor_system.clock.wall_us()) + DELAY)
    bell = (await restarted(actor_system, system, Bell)).get(Bell, "b")
    await bell.ring_when_due()
    assert [await rings_after(bell, seconds) for seconds in (590, 20)] == [0, 1]


async def test_a_time_beyond_that_of_the_entity_is_not_moved(actor_system):
    bell = (await actor_system(Bell)).get(Bell, "b")
    await while_ahead(actor_system, bell.ring, 300)
    await bell.ring_at(from_unix_us(actor_system.clock.wall_us()) + DELAY)
    assert [await rings_after(bell, seconds) for seconds in (595, 10)] == [0, 1]


async def test_a_reminder_does_not_put_another_entity_ahead(actor_system):
    system = await actor_system(Bell)
    bell = system.get(Bell, "b")
    await while_ahead(actor_system, bell.ring)
    set_at = from_unix_us(actor_system.clock.wall_us())
    await bell.ring_other("c")
    await asyncio.sleep(610)
    [rang_at] = await system.get(Bell, "c").times()
    assert DELAY <= rang_at - set_at < DELAY * 1.01


def test_reminders_of_either_release_are_read_by_the_other():
    fields = "Bell/b", "ring", b"\x80"
    assert decode_stored_reminder(msgspec.msgpack.encode(StoredCall(*fields))) == StoredReminder(*fields)
    assert decode_stored_call(msgspec.msgpack.encode(StoredReminder(*fields, time_us=5))) == StoredCall(*fields)


@step
async def loop_time() -> float:
    return asyncio.get_running_loop().time()


corrections = []


@step
async def correct_the_clock() -> None:
    corrections.pop()()


@workflow(name="wrong-clock-corrected")
async def corrected(run: Run) -> list[float]:
    await correct_the_clock()
    times = [await loop_time()]
    await asyncio.sleep(600)
    await asyncio.sleep(600)
    times.append(await loop_time())
    try:
        async with asyncio.timeout(300):
            await asyncio.sleep(200)
            await loop_time()
            await asyncio.sleep(DAY_S)
    except TimeoutError:
        times.append(await loop_time())
    return [round(time - times[0], -1) for time in times]


async def test_a_run_sleeps_and_times_out_on_time_across_a_restart(actor_system):
    system = await actor_system()
    actor_system.clock.jump(MONTH_S)
    corrections.append(lambda: actor_system.clock.jump(-MONTH_S))
    await system.get(corrected, "r").start()
    await asyncio.sleep(700)
    system = await restarted(actor_system, system)
    async with asyncio.timeout(1000):
        assert await system.get(corrected, "r").result() == [0, 1200, 1500]


@workflow(name="wrong-clock-napping")
async def napping(run: Run, rounds: int) -> None:
    await asyncio.sleep(600)
    await run.get(Bell, "b").ring()
    if rounds > 1:
        run.again(napping, rounds - 1)


async def test_the_first_timer_of_a_reused_run_id_is_on_time(actor_system):
    system = await actor_system(Bell)
    await system.get(Bell, "b").ring()
    run = system.get(napping, "r")
    await while_ahead(actor_system, lambda: run.start(1))
    await run.replace(2)
    bell = (await restarted(actor_system, system, Bell)).get(Bell, "b")
    assert [await rings_after(bell, seconds) for seconds in (590, 20, 580, 30)] == [0, 1, 1, 2]


rate = Limit("wrong-clock-rate", total=Rule(per_second=0.1))


@workflow(name="wrong-clock-limited")
async def limited(run: Run) -> float:
    async with rate(run):
        return await loop_time()


async def test_a_rate_keeps_granting(actor_system):
    system = await actor_system()
    await while_ahead(actor_system, system.get(limited, "first"))
    async with asyncio.timeout(100):
        times = sorted(await asyncio.gather(*(system.get(limited, f"r{n}")() for n in range(3))))
    assert [round(time - times[0]) for time in times] == [0, 10, 20]


@workflow(name="wrong-clock-debounced")
async def debounced(run: Run) -> None:
    await run.get(Bell, "b").ring()


async def test_a_debounced_run_starts_after_its_quiet_time(actor_system):
    system, later = await actor_system(Bell), Debounce(debounced, quiet=DELAY)
    await system.get(Bell, "b").ring()
    await while_ahead(actor_system, lambda: later(system, "k"))
    await later(system, "k")
    assert [await rings_after(system.get(Bell, "b"), seconds) for seconds in (595, 10)] == [0, 1]


async def test_steady_calls_postpone_a_debounced_run_only_up_to_its_limit(actor_system):
    system, later = await actor_system(Bell), Debounce(debounced, quiet=DELAY, at_most=2 * DELAY)
    bell = system.get(Bell, "b")
    await bell.ring()
    await while_ahead(actor_system, lambda: later(system, "k"))
    await later(system, "k")
    assert await rings_after(bell, 605) == 1
    rings = []
    for _ in range(3):
        await later(system, "k")
        rings.append(await rings_after(bell, 405))
    assert rings == [1, 1, 2]
