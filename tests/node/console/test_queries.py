"""Compares the console's queries with simple models."""

import asyncio
import random
import re
from collections import Counter
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from actorkit._node.admin import cluster
from actorkit._node.admin.cluster import ClusterActivity, MemberWatch, percentile
from actorkit._node.admin.entities import read_timeline
from actorkit._node.admin.projections import Lag, ProjectionRow
from actorkit._node.admin.replaying import Replayer
from actorkit._node.admin.what_if import Edit, what_if
from actorkit._node.console import caching
from actorkit._node.console.lag import LagWatch
from actorkit._node.console.rendering import url
from actorkit.errors import ConfigurationError
from actorkit.journal.engine.checks import INT64_MAX
from actorkit.journal.protocols import Append, NewEvent
from actorkit.journal.reading.browsing import PagingBrowser, last_sequence
from actorkit.journal.records import Appended, Lane, Reminder, RunNote, RunSearch, Sending
from actorkit.journal.urls import journal_from_url
from actorkit.operations.activity import SAMPLE_S, Sample
from actorkit.operations.members import MemberView
from actorkit.persistence.declaration import entity_type_of
from actorkit.projection import Projections
from tests.node.console.bank import ConAccount, ConTotals
from tests.node.console.visitor import Visitor, links

pytestmark = pytest.mark.thorough

ACCOUNT = entity_type_of(ConAccount)
TYPES, PHASES, STEPS = ("a", "a-b", "é"), ("held", "done"), ("", "x", "x.y")


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
async def store(request, tmp_path):
    url = f"sqlite:///{tmp_path}/j.db"
    if request.param == "postgres":
        server = request.getfixturevalue("postgres")
        url = f"{server.url}&schema={server.new_schema()}"
    store = journal_from_url(url)
    await store.open(4)
    yield store
    await store.close()


async def test_an_engines_browser_agrees_with_paging_through_the_store(store):
    rng = random.Random(1)
    ids = sorted({"".join(rng.choices("aA%_/é\x00", k=rng.randint(1, 4))) for _ in range(40)})
    streams = [f"{type}/{id}" for type in TYPES for id in ids]
    await store.heartbeat("me", b"", joins=True)
    epochs = {each.shard: each.epoch for each in await store.acquire(range(4), owner="me")}
    appends = []
    for number, stream in enumerate(streams):
        shard, target = shard_of(stream, 4), rng.choice(streams[:3])
        append = Append(
            shard,
            epochs[shard],
            stream,
            0,
            tuple(NewEvent(f"e{each}", 1, b"\x80") for each in range(rng.randint(1, 9))),
            rng.randint(1, 20),
            b"",
            sends=(Sending(target, b"1"), Sending(target, b"2"))[: rng.randint(0, 2)],
            reminders=(Reminder("r", rng.randint(1, 20), b"r"),)[: rng.randint(0, 1)],
            lanes=(Lane(target, 100 + number, 2),)[: rng.randint(0, 1)],
            run=RunNote(rng.choice(PHASES), False, rng.choice(STEPS)),
        )
        appends.append(append)
    assert all(isinstance(result, Appended) for result in await store.append(appends))

    own, model = store.browser, PagingBrowser(store)
    assert not isinstance(own, PagingBrowser)
    assert await own.count_streams() == dict.fromkeys(TYPES, len(ids))
    assert await own.count_steps() == Counter((a.stream.partition("/")[0], a.run.phase, a.run.step) for a in appends)
    assert await own.count_steps() == await model.count_steps()
    assert await own.backlog(10) == await model.backlog(10)
    assert await own.failing(limit=7) == await model.failing(limit=7) != []
    for append in appends[:5]:
        assert await own.pending(append.stream, limit=30) == await model.pending(append.stream, limit=30)
        assert await last_sequence(store, append.stream) == len(append.events)
    for _ in range(30):
        type, text, limit = rng.choice(TYPES), rng.choice(["", "a", "%", "_", "é/", "\x00"]), rng.randint(1, 12)
        asked = {"containing": text, "after": rng.choice(["", f"{type}/{rng.choice(ids)}"]), "limit": limit}
        assert await own.find_streams(type, **asked) == await model.find_streams(type, **asked)
        search = RunSearch(
            rng.choice([None, type]),
            tuple(rng.sample(PHASES, rng.randint(0, 2))),
            rng.choice([None, *STEPS]),
            text,
            rng.choice([0, 8]),
            rng.choice([(INT64_MAX, ""), (rng.randint(5, 20), rng.choice(streams))]),
        )
        assert await own.newest_runs(search, limit=limit) == await model.newest_runs(search, limit=limit)


async def test_a_what_if_equals_folding_the_edited_list():
    rng, amounts = random.Random(2), [5, -3, 10, -12, 7, 1, -4]
    async with ActorSystem(shards=1) as system:
        account, store = system.get(ConAccount, "edited"), system.store
        for cents in amounts:
            await (account.deposit(cents) if cents > 0 else account.withdraw(-cents))

        def replayed(*edits):
            return what_if(store, Replayer(store), "con-account/edited", ACCOUNT, edits, version=len(amounts))

        failures = 0
        for _ in range(100):
            history, edits = [[], *([cents] for cents in amounts)], []
            for version in rng.sample(range(1, len(history)), rng.randint(0, 2)):
                history[version] = rng.choice([[], [rng.randint(1, 9)]])
                fields = "".join(f'{{"cents": {cents}}}' for cents in history[version])
                edits.append(Edit("change", version, "ConDeposited", fields) if fields else Edit("drop", version))
            for version in rng.choices(range(len(history)), k=rng.randint(0, 2)):
                history[version].append(-1)
                edits.insert(rng.randint(0, len(edits)), Edit("insert", version, "ConWithdrawn", '{"cents": 1}'))
            balance, failed_at = 0, None
            for version, cents in ((version, cents) for version, some in enumerate(history) for cents in some):
                balance += cents
                if balance < 0 and failed_at is None:
                    failed_at = version
            result = await replayed(*edits)
            if failed_at is None:
                assert result.state.cents == balance
                assert [(each.old, each.new) for each in result.differences] == [(4, balance)] * (balance != 4)
            else:
                failures += 1
                assert (result.state, result.failed_version) == (None, failed_at)
        assert 10 < failures < 90
        with pytest.raises(ConfigurationError, match="no field 'cent'"):
            await replayed(Edit("change", 1, "ConDeposited", '{"cents": 1, "cent": 2}'))
        assert await last_sequence(store, "con-account/edited") == len(amounts)
        assert await account.deposit(0) == 4


async def test_the_slider_replays_few_events_once_it_has_been_further():
    async with ActorSystem(shards=1) as system:
        store, name = system.store, "con-account/long"
        for _ in range(12):
            await system.get(ConAccount, "long").deposit(1, "same", times=1000)
        await store.delete_snapshots(name)
        replayer, read_events, read = Replayer(store), store.read_events, []

        async def counting(stream, *, after, limit):
            page = await read_events(stream, after=after, limit=limit)
            read.extend(page.sequences)
            return page

        store.read_events = counting
        assert (await replayer.state_at(ACCOUNT, name, 12_000)).cents == 12_000
        for version in (7_499, 1, 5_000, 5_001, 0, 10_001):
            read.clear()
            timeline = await read_timeline(store, replayer, name, ACCOUNT, version=version, events=3)
            assert timeline.state.cents == version
            assert len(read) < 2_500
        assert [(each.path, each.old, each.new) for each in timeline.events[-1].changes] == [
            (("cents",), 10_000, 10_001),
            (("notes", "same", "cents"), 10_000, 10_001),
            (("notes", "same", "times"), 10_000, 10_001),
        ]

        # Another history under the same name, as after a restore, must not get the checkpoints of the first.
        async with ActorSystem(shards=1) as restored:
            await restored.get(ConAccount, "long").deposit(2, times=3000)
            replayer._store = restored.store
            assert (await replayer.state_at(ACCOUNT, name, 2_600)).cents == 5_200


async def test_the_clusters_activity_adds_up_nodes_and_remembers_one_that_has_gone(monkeypatch):
    now = SimpleNamespace(slot=1000)
    monkeypatch.setattr(cluster, "time", SimpleNamespace(time=lambda: now.slot * SAMPLE_S))
    samples = {
        "a": [Sample(slot, 5.0, commands=50, latencies=[(0.0, 0.001, 50)]) for slot in (999, 1000)],
        "b": [Sample(999, 2.5, commands=50, latencies=[(0.0, 0.001, 40), (0.1, 0.2, 10)])],
    }

    async def fetch(_, node):
        node.samples |= {sample.slot: sample for sample in samples[node.member.name]}

    activity = ClusterActivity(SimpleNamespace(secret=b"secret", last_salt=0))
    activity._fetch = fetch
    a, b = (MemberView(name, name, "", "", "port", "up") for name in samples)
    await activity.refresh([a, b])
    (point,) = activity.points()
    assert point.commands_per_s == 30
    assert percentile([point], 0.45) == pytest.approx(0.0005)
    assert percentile([point], 0.95) == pytest.approx(0.15)
    await activity.refresh([a])
    assert [point.commands_per_s for point in activity.points()] == [30, 10]
    now.slot += 200
    await activity.refresh([a])
    assert list(activity.nodes) == ["a"]


def test_a_stall_counts_from_the_oldest_waiting_record_unless_the_projection_moves(monkeypatch):
    now = SimpleNamespace(s=0)
    clock = SimpleNamespace(monotonic=lambda: now.s, time=lambda: now.s)
    monkeypatch.setattr("actorkit._node.console.lag.time", clock)
    watch = LagWatch(None, list, None)

    def look(at_s, *, position, behind, oldest_s, state="complete"):
        now.s = at_s
        lag = Lag(behind, datetime.fromtimestamp(oldest_s, UTC) if behind else None)
        row = ProjectionRow("p", 1, state, True, position, 0, "", runs_since=datetime.fromtimestamp(0, UTC))
        watched = watch._look("db", row, lag)
        watch._watched = {("db", "p", 1): watched}
        return watched.status, watched.trend

    assert look(0, position=10, behind=0, oldest_s=0) == ("running", "")
    assert look(100, position=10, behind=5, oldest_s=95) == ("running", "")
    assert look(110, position=10, behind=9, oldest_s=95) == ("running", "growing")
    # Other shards move, but not the one with the oldest record.
    assert look(126, position=12, behind=9, oldest_s=95) == ("stalled", "growing")
    assert look(140, position=17, behind=4, oldest_s=96) == ("running", "shrinking")
    # It has moved while nobody looked, and then stopped.
    assert look(900, position=30, behind=1, oldest_s=200) == ("stalled", "")
    assert look(905, position=0, behind=31, oldest_s=1, state="filling")[0] == "catching up"
    assert look(930, position=9, behind=22, oldest_s=1, state="filling")[0] == "catching up"
    assert look(955, position=9, behind=22, oldest_s=1, state="filling")[0] == "catching up"
    assert look(961, position=9, behind=22, oldest_s=1, state="filling")[0] == "stalled"


async def test_a_table_that_is_behind_is_reported_at_once_if_no_node_runs(tmp_path, monkeypatch):
    monkeypatch.setattr("actorkit._node.console.lag._PROBE_S", 0)
    journal = f"sqlite:///{tmp_path}/journal.db"

    async def status(store):
        (database,) = await LagWatch(store, lambda: [tables.engine], MemberWatch(store).members).read()
        return database.projections[0].status

    async with ActorSystem(journal, shards=2, operations="") as system:
        async with Projections(system, f"sqlite:///{tmp_path}/tables.db", [ConTotals]) as tables:
            pass
        await system.get(ConAccount, "ann").deposit(1)
        assert await status(system.store) == "running"
    store = journal_from_url(journal)
    await store.open(2)
    try:
        assert await status(store) == "not running"
    finally:
        await store.close()
        await tables.engine.dispose()


async def test_paging_finds_each_rejection_once_among_calls_of_the_same_time(tmp_path, monkeypatch):
    monkeypatch.setattr("actorkit._node.console.pages.rejections._SEARCHED_CALLS", 200)
    async with ActorSystem(f"sqlite:///{tmp_path}/journal.db", shards=2, operations="127.0.0.1:0") as system:
        account = system.get(ConAccount, "ann")
        calls = [account.withdraw.options(idempotency_key=f"w{n}")(999, f"item-{n}") for n in range(120)]
        calls += [account.deposit.options(idempotency_key=f"d{n}")(1) for n in range(250)]
        await asyncio.gather(*calls, return_exceptions=True)
        visitor = Visitor(system)
        found = []
        following = [url("/rejections", id="con-account/ann")]
        while following:
            page = await visitor.get(following[0])
            found += re.findall(r"rejected not enough for item-(\d+)", page.text)
            following = links(page, "Earlier rejections")
        assert sorted(map(int, found)) == list(range(120))


async def test_viewers_share_a_result_for_longer_the_slower_its_query_is(monkeypatch):
    now, loads = SimpleNamespace(s=0.0), []
    monkeypatch.setattr(caching, "time", SimpleNamespace(monotonic=lambda: now.s))

    async def load():
        loads.append(now.s)
        await asyncio.sleep(0)
        now.s += 0.1
        return len(loads)

    cached = caching.Cached(load)
    assert await asyncio.gather(cached.get(), cached.get()) == [1, 1]
    now.s = 19
    assert await cached.get() == 1
    now.s = 21
    assert await cached.get() == 2
    cached.clear()
    assert await cached.get() == 3
