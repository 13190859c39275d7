"""Every read of a view passes the same guards. One table lists all public methods."""

import asyncio
import inspect
from dataclasses import dataclass
from functools import partial

import pytest

from actorkit import ActorSystem, Overloaded, PersistentActor, Presence, Unavailable, command, published
from actorkit._node.config import SystemSettings
from actorkit._util.loops import check_loop
from actorkit.clock import SystemClock
from actorkit.errors import InvalidCursor, JournalUnavailable, RecoveryFailed
from actorkit.readmodel import Query, View
from actorkit.readmodel.replaying.journal_reader import JournalReader
from actorkit.readmodel.settings import ReadModelSettings
from tests.persistence.actors import AccountState, Put
from tests.readmodel.blog import Post, Posts
from tests.support.waiting import until


@dataclass(frozen=True)
class Liked:
    likes: int


class GuardedSong(PersistentActor[AccountState, Put]):
    @command
    def like(self) -> None:
        self.emit(Put(1))

    @published
    def liked(self) -> Liked:
        return Liked(self.state.balance)


ALL = {"loaded", "loop", "connection"}
READS = {
    "get": (lambda view: view.get("other"), {"loaded", "connection"}),
    "__len__": (len, {"loaded", "connection"}),
    "revision": (lambda view: view.revision, {"connection"}),
    "incomplete": (lambda view: view.incomplete, {"loop"}),
    "items": (lambda view: view.items(), ALL),
    "scan": (lambda view: view.scan(bool), ALL),
    "find": (lambda view: view.find(), ALL),
    "find_async": (lambda view: view.find_async(), ALL),
    "changes": (lambda view: view.changes(present=True), ALL),
    "select": (lambda view: view.select(ids=["other"], where=bool).count(), ALL),
    "page": (lambda view: view.select().page(), ALL),
    "page_async": (lambda view: view.select().page_async(), ALL),
    "count": (lambda view: view.select().count(), ALL),
    "count_async": (lambda view: view.select().count_async(), ALL),
    "sum": (lambda view: view.select().sum("likes"), ALL),
    "sum_async": (lambda view: view.select().sum_async("likes"), ALL),
    "follow": (lambda view: view.select().follow(), ALL),
    "partial": (lambda view: view.partial().find(), {"loop", "connection"}),
    "derive": (lambda view: view.derive(repr), {"loop", "connection"}),
    "caught_up": (lambda view: view.caught_up(""), {"loop", "connection"}),
    "wait_for": (lambda view: view.wait_for("a", version=0, deadline_s=1), {"loop", "connection"}),
}


async def refused(view, error):
    """Return the names of the reads that raise this error."""
    names = set()
    for name, (read, _) in READS.items():
        try:
            result = read(view)
            if inspect.isawaitable(result):
                await result
        except error:
            names.add(name)
    return names


def guarded_by(guard):
    return {name for name, (_, guards) in READS.items() if guard in guards}


async def caught_up(token, deadline_s):
    pass


def test_the_table_has_all_public_methods():
    assert {name for name in [*dir(View), *dir(Query)] if not name.startswith("_")} == READS.keys() - {"__len__"}


async def test_reads_on_another_loop():
    other = asyncio.new_event_loop()
    other.close()
    view = View(Posts({}).values, check=partial(check_loop, other), caught_up=caught_up)
    assert await refused(view, RuntimeError) == guarded_by("loop")


async def test_an_iterator_and_a_cache_check_their_loop_at_each_read():
    loops = [asyncio.get_running_loop()]
    view = View(Posts({"a": Post()}).values, check=lambda name: check_loop(loops[-1], name))
    changes = view.changes(present=True)
    derived = view.derive(repr)
    pages = view.select().follow()
    loops.append(asyncio.new_event_loop())
    loops[-1].close()
    for read in [lambda: changes.ready(1), lambda: derived.of({})]:
        with pytest.raises(RuntimeError):
            read()
    with pytest.raises(RuntimeError):
        await anext(pages)


async def test_reads_without_a_partition():
    def require(ids):
        raise JournalUnavailable("Partition 1")

    view = View(Posts({}).values, require=require, caught_up=caught_up)
    assert await refused(view, JournalUnavailable) == guarded_by("loaded")


async def test_reads_before_the_view_has_loaded():
    async with ActorSystem("memory://", shards=4, owns=False) as system:
        view = system.view(GuardedSong.liked)
        assert await refused(view, Unavailable) == guarded_by("loaded")


async def test_a_view_is_complete_right_after_the_start():
    system = ActorSystem("memory://", shards=16)
    async with system:
        await asyncio.gather(*(system.get(GuardedSong, str(id)).like() for id in range(30)))
    async with system:
        assert system.view(GuardedSong.liked).select().sum("likes") == 30


async def test_a_start_does_not_wait_long_for_a_view_that_takes_long(monkeypatch):
    system = ActorSystem("memory://", shards=4)
    async with system:
        await system.get(GuardedSong, "a").like()
    may_read = asyncio.Event()
    read = JournalReader.read_together

    async def read_late(self, streams):
        await may_read.wait()
        return await read(self, streams)

    monkeypatch.setattr(JournalReader, "read_together", read_late)
    async with asyncio.timeout(6), system:
        view = system.view(GuardedSong.liked)
        with pytest.raises(Unavailable):
            view.select().sum("likes")
        may_read.set()
        await view.caught_up()
        assert view.select().sum("likes") == 1


async def test_a_start_does_not_wait_long_for_views_that_cannot_load():
    system = ActorSystem("memory://", shards=4, owns=False)
    async with asyncio.timeout(3), system:
        assert system.view(GuardedSong.liked).incomplete


async def test_a_start_that_is_cancelled_while_its_views_load_closes_everything():
    system = ActorSystem("memory://", shards=4, owns=False)
    starting = asyncio.create_task(system.start())
    await until(lambda: system.is_running)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert system.ready == "it has stopped"


async def test_reads_that_need_a_value_which_cannot_be_computed(monkeypatch):
    system = ActorSystem("memory://", shards=4)
    async with system:
        await system.get(GuardedSong, "other").like()
    monkeypatch.setattr(Liked, "__init__", None)
    async with system:
        assert await refused(system.view(GuardedSong.liked), RecoveryFailed) == guarded_by("loaded")


async def test_reads_after_the_stop_and_after_the_next_start():
    system = ActorSystem("memory://", shards=4)
    async with system:
        view = system.view(GuardedSong.liked)
        assert not await refused(view, Exception)
    assert view.incomplete
    assert await refused(view, Unavailable) == guarded_by("connection")
    async with system:
        assert await refused(view, Unavailable) == guarded_by("connection")


async def test_a_position_from_an_earlier_start_does_not_resume():
    system = ActorSystem("memory://", shards=4)
    async with system:
        position = system.view(GuardedSong.liked).changes().position
        await system.get(GuardedSong, "a").like()
    async with system:
        view = system.view(GuardedSong.liked)
        with pytest.raises(InvalidCursor):
            view.changes(after=position)
        assert [change.id for change in view.changes(present=True, after=position).ready(5)] == ["a"]


async def test_the_followers_of_a_presence_have_the_limit_of_the_settings():
    settings = SystemSettings(readmodel=ReadModelSettings(waiting_max=1))
    async with ActorSystem("memory://", shards=4, settings=settings) as system:
        await until(lambda: system.ready is None)
        query = system.view(Presence("online", str)).select()
        first = query.follow()
        with pytest.raises(Overloaded):
            query.follow()
        await first.aclose()


class StoppedClock(SystemClock):
    def wall_us(self):
        return 1_800_000_000_000_000


@pytest.mark.parametrize("source", [GuardedSong.liked, Presence("online", str)])
async def test_a_position_does_not_resume_on_a_node_that_has_started_at_the_same_time(source):
    one = ActorSystem("memory://", shards=1, clock=StoppedClock())
    other = ActorSystem("memory://", shards=1, clock=StoppedClock())
    async with one, other:
        position = one.view(source).changes().position
        assert one.view(source).changes(after=position).resumed
        with pytest.raises(InvalidCursor):
            other.view(source).changes(after=position)
