"""Commands, deletion, retention, archiving, kills and restores in any order, against a model that forgets nothing."""

import asyncio
import itertools
import tempfile
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from actorkit import Run, workflow
from actorkit.journal.archive import archive_journal
from actorkit.journal.sqlite import SqliteJournal
from actorkit.journal.tools.comparing import lost_records
from actorkit.journal.tools.copying import copy_journal
from actorkit.persistence.recovering.recovery import recover
from actorkit.projection import Projections
from actorkit.sharding.retention import sweeper, trimming
from actorkit.testing.checkers import read_contents
from tests.projection.boxes import ask
from tests.sharding.retention.deleting import reminders_of
from tests.sharding.retention.kit import Notebook, Sizes, faults_of
from tests.sharding.retention.loops import KEEP, KEEP_HOURS, KEYS_HOURS, OrderedSearch, Tick, loop
from tests.sharding.retention.site import Site
from tests.support.waiting import until

pytestmark = pytest.mark.slow

KEYS_WINDOW_US = KEYS_HOURS * 3600 * 10**6
"""The audit cannot see whether a key's record was archived. The model checks the keys beyond the window."""

ids = st.sampled_from("ab")
deaths = st.none() | st.tuples(st.integers(0, 3), st.booleans())


@workflow(name="retention.model.errand", keep=KEEP)
async def errand(run: Run) -> int:
    await run.get(Notebook, run.id).note("errand")
    return await run.get(Notebook, run.id).note("done")


@dataclass
class Model:
    versions: dict = field(default_factory=lambda: {"a": [], "b": []})
    """The state of each notebook after each of its events; ``None`` for a deletion."""
    reminders: set = field(default_factory=set)
    replies: dict = field(default_factory=dict)
    """The reply and the hour, by notebook and idempotency key."""
    archivable: set = field(default_factory=set)
    """The keys whose records the archiver was allowed to take out of the database. All others must still count."""
    errands: dict = field(default_factory=dict)
    """The result and the hour of its end, by id."""
    ticks: int = 0

    def texts(self, id):
        return (self.versions[id] or [None])[-1] or []

    def note(self, id, text):
        self.versions[id].append([*self.texts(id), text])
        return len(self.texts(id))


class Machine(RuleBasedStateMachine):
    def __init__(self, postgres):
        super().__init__()
        self.directory, self.runner = tempfile.TemporaryDirectory(), asyncio.Runner()
        self.site, self.model, self.backup = Site(Path(self.directory.name), postgres), Model(), None
        self.hour, self.numbers = 0, itertools.count()
        self.runner.run(self.site.start())

    def surely(self, work, death=None):
        return self.runner.run(self.site.surely(lambda: work(self.site.system), death))

    def command(self, id, name, *args, death, key=None):
        method = lambda system: getattr(system.get(Notebook, id), name)  # noqa: E731
        key = key or f"once-{next(self.numbers)}"
        return self.surely(lambda system: method(system).options(idempotency_key=key)(*args), death)

    @rule(id=ids, key=st.sampled_from(["k", "l"]), times=st.sampled_from([1, 6]), death=deaths)
    def note_or_retry(self, id, key, times, death):
        key = f"{key}{times}"
        answer = self.command(id, "note", key, times, death=death, key=key)
        is_new = (id, key) not in self.model.replies
        if (id, key) in self.model.archivable:
            is_new = self.surely(lambda system: system.get(Notebook, id).read()) != self.model.texts(id)
        if is_new:
            reply = [self.model.note(id, key) for _ in range(times)][-1]
            self.model.replies[id, key] = reply, self.hour
            self.model.archivable.discard((id, key))
        assert answer == self.model.replies[id, key][0]

    @rule(id=ids, name=st.sampled_from("xy"), death=deaths)
    def remind(self, id, name, death):
        self.command(id, "note_later", name, 1e9, death=death)
        self.model.versions[id].append(self.model.texts(id))
        self.model.reminders.add((id, name))

    @rule(id=ids, death=deaths)
    def delete(self, id, death):
        self.command(id, "close", death=death)
        self.model.versions[id].append(None)
        self.model.reminders = {each for each in self.model.reminders if each[0] != id}

    @rule(id=ids, death=deaths)
    def run_errand(self, id, death):
        if id not in self.model.errands:
            self.model.note(id, "errand")
            self.model.errands[id] = self.model.note(id, "done"), self.hour
        assert self.surely(lambda system: system.get(errand, id)(), death) == self.model.errands[id][0]

    @rule(death=deaths)
    def tick(self, death):
        key = f"tick-{next(self.numbers)}"
        self.model.note("a", f"{key} {self.model.ticks}")
        self.model.ticks += 1

        async def tick(system):
            run = system.get(loop, "l")

            async def has_come_round():
                is_noted = await system.get(Notebook, "a").read() == self.model.texts("a")
                return is_noted and (await run.status()).phase == "waiting"

            await run.start(0)
            await run.signal.options(idempotency_key=key)(Tick(key))
            await until(has_come_round)

        self.surely(tick, death)

    @rule(hours=st.sampled_from([0, 10, 30, 50]), death=deaths)
    def wait_and_sweep(self, hours, death):
        self.skip(hours)
        self.surely(lambda system: system.retention.sweep(), death)
        self.model.errands = {id: run for id, run in self.model.errands.items() if self.hour - run[1] < KEEP_HOURS}

    @rule(hours=st.sampled_from([0, 30]), death=deaths)
    def wait_and_archive(self, hours, death):
        self.skip(hours)
        options = {
            "to": self.site.directory / "archive",
            "older_than": timedelta(hours=27),
            "now": datetime.now(UTC) + timedelta(hours=self.hour),
        }
        options["to"].mkdir(exist_ok=True)
        self.surely(lambda system: archive_journal(system.store, **options), death)
        for key, (_, hour) in self.model.replies.items():
            if self.hour - hour >= KEYS_HOURS:
                self.model.archivable.add(key)

    def skip(self, hours):
        self.hour += hours
        self.site.clock.skip(hours=hours)

    @initialize()
    def back_up_the_empty_journal(self):
        self.back_up()

    @rule()
    def back_up(self):
        self.runner.run(self.site.kill())
        self.runner.run(self.site.back_up())
        self.backup = deepcopy(self.model)
        self.runner.run(self.site.start())

    @precondition(lambda self: self.model != self.backup)
    @rule()
    def restore(self):
        self.runner.run(self.site.kill())
        self.runner.run(self.site.restore())
        self.model = deepcopy(self.backup)
        self.runner.run(self.site.start())

    @precondition(lambda self: self.model.errands or self.model.ticks)
    @rule()
    def let_the_projections_catch_up(self):
        self.surely(self.check_projections)

    async def check_projections(self, system):
        ordered = OrderedSearch()
        async with Projections(system, f"sqlite:///{self.site.tables_file}", [Sizes, ordered]) as tables:
            await tables.caught_up(Sizes)
            await tables.caught_up(ordered)
            sizes, words = (
                await ask(tables, "SELECT * FROM retention_sizes"),
                await ask(tables, "SELECT * FROM retention_words"),
            )
        assert dict(sizes) == {id: len(texts) for id in "ab" if (texts := self.model.texts(id))}
        assert sorted(words) == sorted((id, text) for id in "ab" for text in self.model.texts(id))

    @invariant()
    def agrees_with_the_model(self):
        self.surely(self.check_node)

    async def check_node(self, system):
        await until(lambda: asyncio.sleep(0, system.ready is None))
        model, view = self.model, system.view(Notebook.size)
        assert {id: entry.value for id, entry in view.items().items()} == {
            id: len(versions[-1]) for id, versions in model.versions.items() if versions and versions[-1] is not None
        }
        for id in "ab":
            assert await system.get(Notebook, id).read() == model.texts(id)
            assert (await system.get(errand, id).status()).phase == ("done" if id in model.errands else "")
        assert {run.id async for run in system.runs(errand)} == set(model.errands)
        assert await reminders_of(system.store) == sorted(model.reminders)
        assert await faults_of(system.store, keys_window_us=KEYS_WINDOW_US) == []

    async def check_history(self, store):
        for id, versions in self.model.versions.items():
            for version, texts in enumerate(versions, 1):
                stream = f"retention.notebook/{id}"
                past = await recover(store, Notebook.entity_type, stream, page_events=4, max_sequence=version)
                assert (past.sequence, past.state.texts) == (version, texts or [])

    async def check_copy(self):
        copy = SqliteJournal(self.site.directory / "copy.db")
        await self.site.start()
        await self.site.system.stop()
        source = self.site.store
        await source.open(None)
        try:
            assert await copy_journal(source, copy, in_use=False, progress=lambda *_: None)
            assert (await read_contents(copy)).logs == (await read_contents(source)).logs
            assert await faults_of(copy, keys_window_us=KEYS_WINDOW_US) == []
            await self.check_history(copy)
            assert [record async for record in lost_records(source, source)] == []
        finally:
            await copy.close()
            await source.close()

    def finish(self):
        """Whatever has happened, all that is old enough goes in the end, and nothing else."""
        self.surely(lambda system: self.check_history(system.store))
        for _ in range(2):
            self.wait_and_sweep(50, None)
        self.agrees_with_the_model()
        store = self.site.store
        assert self.runner.run(store.streams(errand.name, after="", limit=9)) == []
        events = self.runner.run(store.read_stream(f"{loop.name}/l", after=0, limit=1000))
        assert [event.type for event in events[1:]].count("actorkit.Checkpoint") == 0
        self.surely(self.check_projections)
        self.runner.run(self.site.kill())
        self.runner.run(self.check_copy())

    def teardown(self):
        try:
            self.finish()
        finally:
            self.runner.run(self.site.kill())
            self.runner.close()
            self.directory.cleanup()


@pytest.fixture
def server(engine, request, monkeypatch):
    """PostgreSQL, or ``None``. Only the test sweeps, and in small pieces."""
    monkeypatch.setattr(sweeper, "_FIRST_SWEEP_MAX_S", 3600.0)
    monkeypatch.setattr(trimming, "_RECORDS_AT_ONCE", 4)
    monkeypatch.setattr(sweeper, "_OUTCOMES_AT_ONCE", 4 * 32)
    return request.getfixturevalue("postgres") if engine == "postgresql" else None


@pytest.mark.heavy_cases("postgresql")
@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
def test_an_archived_run_expires_returns_with_a_backup_and_runs_again(server):
    machine = Machine(server)
    steps = [
        ("note_or_retry", "a", "k", 6, None),
        ("run_errand", "a", None),
        ("tick", None),
        ("delete", "a", (1, True)),
        ("note_or_retry", "a", "k", 6, None),
        ("wait_and_archive", 30, (1, False)),
        ("tick", None),
        ("back_up",),
        ("wait_and_sweep", 50, None),
        ("let_the_projections_catch_up",),
        ("restore",),
        ("wait_and_sweep", 0, (3, True)),
        ("wait_and_sweep", 50, None),
        ("run_errand", "a", (1, True)),
    ]
    try:
        for name, *arguments in steps:
            getattr(machine, name)(*arguments)
            machine.agrees_with_the_model()
    finally:
        machine.teardown()


@pytest.mark.parametrize("engine", ["sqlite"])
def test_a_key_outlasts_its_window_and_a_sweep(server):
    machine = Machine(server)
    try:
        machine.note_or_retry("a", "k", 1, None)
        machine.wait_and_sweep(30, None)
        machine.note_or_retry("a", "k", 1, None)
        assert machine.model.texts("a") == ["k1"]
    finally:
        machine.teardown()


@pytest.mark.heavy
@pytest.mark.long_cases("*-postgresql")
@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
@pytest.mark.parametrize(
    "examples",
    [pytest.param(3, marks=pytest.mark.slow), pytest.param(100, marks=[pytest.mark.long, pytest.mark.timeout(3600)])],
)
def test_any_mix_of_commands_deletion_retention_archiving_kills_and_restores(server, examples):
    limits = settings(max_examples=examples, stateful_step_count=30, suppress_health_check=list(HealthCheck))
    run_state_machine_as_test(lambda: Machine(server), settings=limits)
