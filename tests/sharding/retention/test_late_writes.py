"""Whatever reaches a run, a schedule or a debouncer that is gone leaves no row behind."""

import asyncio
import sqlite3
from contextlib import closing, suppress
from datetime import datetime, timedelta

import pytest

from actorkit import (
    ActorSystem,
    Cron,
    Debounce,
    Event,
    PersistentActor,
    Rejected,
    Run,
    Schedule,
    State,
    applies,
    command,
    workflow,
)
from actorkit._base.ids import PersistenceId
from actorkit.journal.sqlite import SqliteJournal
from actorkit.persistence.calls import NOWHERE, Call
from actorkit.workflow.storage.entity import HANDLERS
from tests.sharding.retention.kit import MovableClock, faults_of
from tests.support.dates import distant_yearly_cron

pytestmark = pytest.mark.thorough

KEEP = timedelta(hours=1)
DAY = 24 * 3600
BUSY = "SELECT 1 FROM owed WHERE lane = 1 OR at_us <= ? UNION ALL SELECT 1 FROM run WHERE phase = 'running'"


@workflow(name="late.brief", keep=KEEP)
async def brief(run: Run) -> None:
    pass


@workflow(name="late.yearly", keep=KEEP)
async def yearly(run: Run, tick: datetime) -> None:
    pass


@workflow(name="late.waiting", keep=KEEP)
async def waiting(run: Run) -> str:
    with suppress(TimeoutError):
        async with asyncio.timeout(30 * DAY):
            return await run.wait(str)
    return "timed out"


@workflow(name="late.meddling", keep=KEEP)
async def meddling(run: Run, id: str) -> int:
    other, rejections = run.get(brief, id), 0
    for call in (other.cancel, other.terminate, other.result, lambda: other.signal("x")):
        try:
            await call()
        except Rejected:
            rejections += 1
    return rejections


class Nothing(Event, name="late.nothing"):
    pass


class Empty(State):
    @applies(Nothing)
    def nothing(self, _: Nothing) -> None:
        pass


class Sender(PersistentActor[Empty, Nothing], name="late.sender"):
    @command
    def send_all(self, id: str) -> None:
        """Sends what parents, schedules, limits and other entities send to a run."""
        self.send(self.get(brief, id).signal("x"))
        for name, *arguments in [
            ("go_on",),
            ("watch", f"late.meddling/{id}-parent"),
            ("observe", f"actorkit.schedule/{id}", 0, 0, True),
            ("grant", f"actorkit.schedule/{id}", 7, "permit", b""),
            ("revoke", "permit", b""),
        ]:
            self.send(Call(NOWHERE, PersistenceId(brief.name, f"{id}-{name}"), HANDLERS[name], tuple(arguments)))


async def test_late_calls_and_messages_leave_no_rows(tmp_path):
    clock, file = MovableClock(), tmp_path / "journal.db"

    def rows(statement, *arguments):
        with closing(sqlite3.connect(file)) as db:
            return [value for (value,) in db.execute(statement, arguments)]

    async def pass_days():
        for _ in range(4):
            clock.skip(days=8)
            system.relay.mark_due(0)
            async with asyncio.timeout(60):
                while rows(BUSY, clock.wall_us()):
                    await asyncio.sleep(0.01)
            await system.retention.sweep()

    async with ActorSystem(SqliteJournal(file), entities=[Sender], shards=1, clock=clock) as system:
        await system.get(brief, "removed")()
        await system.get(waiting, "terminated").start()
        await system.get(waiting, "terminated").terminate()
        await system.get(Schedule, "dropped").set(Cron(distant_yearly_cron()).runs(yearly))
        await system.get(Schedule, "dropped").trigger()
        await system.get(Schedule, "dropped").set(None)
        await Debounce(brief, quiet=timedelta(days=1))(system, "doc")
        await pass_days()

        for id in ("removed", "never"):
            run = system.get(brief, id)
            for call in (
                run.signal.options(idempotency_key="a")("x"),
                run.cancel.options(idempotency_key="b")(),
                system.get(Schedule, id).pause.options(idempotency_key="c")(),
            ):
                with pytest.raises(Rejected):
                    await call
            assert await system.get(meddling, id)(id) == 4
            await system.get(Sender, "s").send_all(id)
        await pass_days()

        assert rows("SELECT name FROM stream") == ["late.sender/s"]
        for table in ("owed", "run", "origin", "snapshot"):
            assert rows(f"SELECT count(*) FROM {table}") == [0], table
        # An operator decides about messages that were rejected.
        assert sorted(rows("SELECT target FROM refused")) == ["late.brief/never", "late.brief/removed"]
        assert await faults_of(system.store) == []


async def test_the_timer_of_a_removed_run_does_not_reach_the_next_run_of_its_id(actor_system):
    run = (await actor_system(Sender)).get(waiting, "x")
    await run.start()
    await asyncio.sleep(29 * DAY)
    await run.signal("first")
    await asyncio.sleep(DAY / 2)
    await run.start()
    await asyncio.sleep(DAY)
    await run.signal("second")
    assert await run.result() == "second"
