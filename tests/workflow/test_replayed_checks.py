"""A replay does not refuse a recorded call whose check has another verdict by now."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated

import pytest
from pydantic import AfterValidator, Field, FutureDatetime

from actorkit import ActorSystem, Request, Run, State, StateActor, command, publish, step, workflow
from actorkit._base.serialization.checks import checks_of, despite
from actorkit.errors import InvalidValue

CALENDAR = {"today": 0}


def in_future(day):
    if day <= CALENDAR["today"]:
        raise ValueError("the day has passed")
    return day


Day = Annotated[
    int, AfterValidator(lambda day: day * 2), AfterValidator(in_future), AfterValidator(lambda day: day + 1)
]


@dataclass
class Stay:
    until: Day


@dataclass
class Extend(Request[int]):
    until: Day


@dataclass
class Proceed(Request[None]): ...


class Empty(State): ...


class Room(StateActor[Empty]):
    @command
    def hold(self, stay: Stay) -> int:
        return stay.until


@step
async def hold_until(day: Day) -> int:
    return day


@workflow(name="replayed.child")
async def child(run: Run, day: Day) -> int:
    return day


@workflow(name="replayed.desk")
async def desk(run: Run) -> None:
    while True:
        async with run.receive(Extend) as request:
            request.reply(request.value.until)


async def call(run, kind, day):
    if kind == "step":
        return await hold_until(day)
    if kind == "entity":
        return await run.get(Room, "a").hold(Stay(day))
    if kind == "child":
        return await run.get(child, str(day))(day)
    if kind == "job":
        return await run.get(hold_until, str(day))(day)
    if kind == "request":
        return await run.get(desk, "d").ask(Extend(day))
    await run.get(desk, "d").signal(Stay(day))
    return 2 * day + 1


@workflow(name="replayed.booking")
async def booking(run: Run, kind: str, is_parallel: bool) -> list[int | None]:
    async def attempt(day):
        try:
            return await call(run, kind, day)
        except InvalidValue:
            return None

    if is_parallel:
        results = await asyncio.gather(*map(attempt, (1, -1, 2, 3)))
    else:
        results = [await attempt(day) for day in (1, -1, 2, 3)]
    for _ in range(2):
        async with run.receive(Proceed):
            results.append(await attempt(1))
    return results


async def replayed(tmp_path, monkeypatch, kind, is_parallel):
    url = f"sqlite:///{tmp_path}/runs.db"
    async with ActorSystem(url, shards=1) as system:
        await system.get(desk, "d").start()
        await system.get(booking, "b").start(kind, is_parallel)
        await system.get(booking, "b").ask(Proceed())
    monkeypatch.setitem(CALENDAR, "today", 100)
    async with ActorSystem(url, shards=1) as system:
        await system.get(booking, "b").ask(Proceed(), deadline_s=20)
        return await system.get(booking, "b").result()


async def test_recorded_steps_pass_while_refused_and_new_ones_do_not(tmp_path, monkeypatch):
    assert await replayed(tmp_path, monkeypatch, "step", False) == [3, None, 5, 7, 3, None]


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["step", "entity", "child", "job", "request", "signal"])
async def test_the_same_holds_for_parallel_calls_of_each_kind(tmp_path, monkeypatch, kind):
    assert await replayed(tmp_path, monkeypatch, kind, True) == [3, None, 5, 7, 3, None]


@step
async def label(text: Annotated[str, Field(max_length=3), AfterValidator(str.strip)]) -> None: ...


@workflow(name="replayed.guest")
async def guest(run: Run, day: Day) -> None:
    await run.wait(Stay)


@workflow(name="replayed.trip")
async def trip(run: Run, kind: str) -> None:
    room = run.get(Room, "a")

    async def reserve(day):
        await run.atomically(room.hold(Stay(day)), run.get(Room, "b").hold(Stay(day)))

    publish("begun")
    async with run.receive(Extend) as request:
        try:
            if kind == "transaction":
                await reserve(1)
            elif kind == "undo":
                await run.do(hold_until(1), undo=room.hold(Stay(1)))
            elif kind == "start":
                await run.get(guest, "g").signal(Stay(1), start=run.get(guest, "g").start(1))
            elif kind == "beside an invalid one":
                await asyncio.gather(reserve(1), reserve(-1), return_exceptions=True)
            else:
                await label(" tea ")
        except InvalidValue:
            publish("refused")
            if kind != "corrected":
                request.reply(0)
                raise
            await label("tea")
        await run.wait(Stay)
        request.reply(7)
    publish("ended")


async def phase_of(run, *phases):
    async with asyncio.timeout(20):
        while (status := await run.status()).phase not in phases:
            await asyncio.sleep(0)
    return status.phase


async def interrupted_trip(url, kind):
    async with ActorSystem(url, shards=1) as system:
        run = system.get(trip, "t")
        asking = asyncio.ensure_future(run.ask(Extend(500), start=run.start(kind), idempotency_key="k"))
        await phase_of(run, "waiting")
        asking.cancel()


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # The discarded replay fails before `run.do`.
@pytest.mark.heavy_cases("undo", "start")
@pytest.mark.parametrize("kind", ["transaction", "undo", "start", "corrected"])
async def test_a_replay_takes_the_first_path_and_shows_no_other(tmp_path, monkeypatch, kind):
    url = f"sqlite:///{tmp_path}/runs.db"
    await interrupted_trip(url, kind)
    monkeypatch.setitem(CALENDAR, "today", 100)
    async with ActorSystem(url, shards=1) as system:
        run = system.get(trip, "t")
        await run.signal(Stay(500))
        assert await phase_of(run, "done", "held") == "done"
        assert await run.ask(Extend(500), start=run.start(kind), idempotency_key="k") == 7
        expected = ["begun", "ended"]
        if kind == "corrected":
            expected.insert(1, "refused")
        assert [part.value async for part in run.parts()] == expected


@pytest.mark.thorough
async def test_a_call_that_was_always_invalid_is_never_sent(tmp_path, monkeypatch):
    url = f"sqlite:///{tmp_path}/runs.db"
    await interrupted_trip(url, "beside an invalid one")
    monkeypatch.setitem(CALENDAR, "today", 100)
    async with ActorSystem(url, shards=1) as system:
        await system.get(trip, "t").signal(Stay(500))
        assert await phase_of(system.get(trip, "t"), "done", "held") == "held"


def test_a_validator_converts_after_a_constraint_that_no_longer_holds():
    checks = checks_of(Annotated[FutureDatetime, AfterValidator(lambda at: at.replace(hour=12))] | None)
    converted = despite(InvalidValue(), lambda: checks.apply(datetime(2000, 1, 1, tzinfo=UTC), "at"))
    assert converted == datetime(2000, 1, 1, 12, tzinfo=UTC)
