"""Live pages, on virtual time. A sleep here takes no real time, and ends only when nothing else can run."""

import asyncio
import copy
import gc
import json
from decimal import Decimal
from typing import Any

import msgspec
import pytest

from actorkit import PersistentActor, Presence, by_range, command, published
from actorkit.errors import JournalUnavailable, Overloaded, Unavailable
from actorkit.readmodel import LivePage, Page, View, at_least, one_of
from actorkit.readmodel.query import Query
from actorkit.readmodel.reading import totals
from tests.persistence.actors import AccountState, Put
from tests.readmodel.blog import Post, Posts, all_ids
from tests.support.waiting import until


class Standing(msgspec.Struct, frozen=True):
    points: int


class Player(PersistentActor[AccountState, Put], name="ranked-player"):
    @command
    def win(self, points: int) -> None:
        self.emit(Put(points))

    @published(indexes=[by_range("points")])
    def standing(self) -> Standing:
        return Standing(self.state.balance)


class Reader:
    """Collects all pages of a follower."""

    def __init__(self, follower: LivePage[Any]) -> None:
        self.pages: list[Page[Any]] = []
        self.task = asyncio.create_task(self._read(follower))

    async def _read(self, follower: LivePage[Any]) -> None:
        async for page in follower:
            self.pages.append(page)

    @property
    def ids(self) -> list[list[str]]:
        return [list(page.entries) for page in self.pages]


@pytest.fixture
def computed(monkeypatch: pytest.MonkeyPatch) -> list[tuple[float, float]]:
    """The time and the estimated cost of each computation of a page."""
    calls: list[tuple[float, float]] = []
    compute = Query._page

    def noting(*args: Any, **options: Any) -> Any:
        page, cost_s = compute(*args, **options)
        calls.append((asyncio.get_running_loop().time(), cost_s))
        return page, cost_s

    monkeypatch.setattr(Query, "_page", noting)
    return calls


async def test_pages_and_cursors_span_nodes_and_a_follower_outlives_a_crash(simulated_cluster: Any) -> None:
    cluster = await simulated_cluster(Player, nodes=2)
    first, second = cluster.world.nodes
    here, there = [node.system.view(Player.standing).select() for node in (first, second)]
    reader = Reader(here.follow("-points", limit=2))
    for number in range(6):
        await cluster.get(Player, f"p{number}").win(1 + number // 2)
    await until(lambda: here.count() == there.count() == 6)
    page = here.page("-points", limit=3)
    assert list(page.entries) == ["p5", "p4", "p3"]
    assert list(there.page("-points", cursor=page.next).entries) == ["p2", "p1", "p0"]
    assert here.sum("points") == there.sum("points") == 12

    cluster.crash(second.name)
    await cluster.surely(lambda: cluster.get(Player, "p0").win(9))
    await until(lambda: reader.ids[-1] == ["p0", "p5"])
    assert all_ids(here, "points") == ["p1", "p2", "p3", "p4", "p5", "p0"]
    await first.system.stop()
    await reader.task
    for read in (here.page, here.count, lambda: here.sum("points")):
        with pytest.raises(Unavailable, match="stopped"):
            read()


async def test_a_replaced_value_leaves_the_totals_and_a_used_one_stays(
    simulated_cluster: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(totals, "_SCANNED_MAX", 0)
    cluster = await simulated_cluster(Player)
    for number in range(40):
        await cluster.get(Player, str(number)).win(1)
    view = cluster.node("node-1").system.view(Player.standing)
    assert view.select().sum("points") == 40
    kept = dict(view._values.totals.kept)
    assert kept
    for points in range(41, 44):
        await cluster.get(Player, "0").win(1)
        await asyncio.sleep(20)
        assert view.select().sum("points") == points
    assert view._values.totals.kept == kept
    await cluster.get(Player, "0").win(1)
    assert view._values.totals._log
    await asyncio.sleep(61)
    assert not view._values.totals._log
    assert view.select().sum("points") == 44


async def test_a_follower_gets_only_pages_that_differ_and_an_idle_view_does_no_work(computed: list[Any]) -> None:
    blog = Posts({"a": Post(score=5), "b": Post(score=4)})
    reader = Reader(blog.view.select().follow("-score", limit=1))
    for id, post in [("c", Post(score=1)), ("c", Post(score=9)), ("c", Post(score=9, likes=1)), ("c", None)]:
        await asyncio.sleep(10)
        blog.put(id, post)
    await asyncio.sleep(10)
    assert reader.ids == [["a"], ["c"], ["c"], ["a"]]
    assert len(computed) == 5
    assert blog.values.feeds._timer is None
    blog.values.close()
    await reader.task


async def test_equal_queries_share_one_page_that_no_follower_can_change(computed: list[Any]) -> None:
    blog = Posts({"a": Post("ann", tags=("x",))})
    one = blog.view.select(author=one_of(["ann", "bob"]), tags="x").follow()
    other = blog.view.partial().select(tags="x").select(author=one_of({"bob", "ann"})).follow()
    page: Any = await anext(one)
    assert await anext(other) is page
    assert len(computed) == 1
    for change in (page.entries.clear, page.entries.popitem, lambda: page.entries.update(b=1)):
        with pytest.raises(TypeError, match="read-only"):
            change()
    with pytest.raises(AttributeError):
        page.next = "changed"
    assert copy.deepcopy(page) == page
    assert json.loads(msgspec.json.encode(page))["entries"].keys() == {"a"}


async def test_a_slow_follower_skips_pages_and_a_new_one_starts_with_a_current_page() -> None:
    blog = Posts({})
    query = blog.view.select()
    slow = query.follow("-score", limit=1)
    await anext(slow)
    for score in range(10):
        await asyncio.sleep(0.03)
        blog.put(str(score), Post(score=score))
    assert list((await anext(query.follow("-score", limit=1))).entries) == ["9"]
    assert list((await anext(slow)).entries) == ["9"]
    blog.put("low", Post(score=0))
    assert list((await anext(query.follow("-score", limit=1))).entries) == ["9"]


async def test_a_follower_can_wait_again_after_a_timeout_and_can_be_closed_while_it_waits() -> None:
    blog = Posts({})
    follower = blog.view.select().follow()
    await anext(follower)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(follower), 1)
    reader = Reader(follower)
    blog.put("a", Post())
    await asyncio.sleep(1)
    await follower.aclose()
    await reader.task
    assert reader.ids == [["a"]]


async def test_followers_and_queries_are_bounded_and_leave_when_closed_or_abandoned(computed: list[Any]) -> None:
    blog = Posts({}, waiting_max=3, subscribers_max=2)
    query = blog.view.select()
    followers = [query.follow(limit=1), query.follow(limit=2)]
    with pytest.raises(Overloaded, match="subscribers_max"):
        query.follow(limit=3)
    followers.append(query.follow(limit=1))
    with pytest.raises(Overloaded, match="waiting_max"):
        query.follow(limit=1)
    await followers[1].aclose()
    async for _ in query.follow(limit=3):
        break
    followers.clear()
    computed.clear()
    blog.put("a", Post())
    await asyncio.sleep(1)
    assert computed == []
    assert len(blog.values.feeds.followers) == 0


async def test_a_waiting_task_that_nobody_holds_is_not_collected() -> None:
    blog = Posts({})
    pages = Reader(blog.view.select().follow()).pages
    await asyncio.sleep(1)
    gc.collect()
    blog.put("a", Post())
    await asyncio.sleep(1)
    assert len(pages) == 2
    blog.values.close()


@pytest.mark.thorough
async def test_expensive_queries_take_a_bounded_share_and_do_not_hold_up_a_cheap_one(computed: list[Any]) -> None:
    blog = Posts({str(n): Post(score=n, start=n, tags=("old",) if n < 1_000 else ()) for n in range(4_000)})
    old = blog.view.select(tags="old", score=at_least(0))
    expensive = [Reader(old.select(start=at_least(-n)).follow("-score", limit=1)) for n in range(100)]
    cheap = Reader(blog.view.select().follow("-score", limit=1))
    await asyncio.sleep(10)
    computed.clear()
    for score in range(5_000, 5_030):
        blog.put("top", Post(score=score))
        await asyncio.sleep(0.1)
    assert len(cheap.pages) >= 28
    assert 0.1 < sum(cost_s for _, cost_s in computed) < 0.3
    blog.put("999", None)
    await asyncio.sleep(10)
    assert all(reader.ids == [["999"], ["998"]] for reader in expensive)
    blog.values.close()


async def test_a_burst_of_new_costly_queries_holds_up_neither_old_followers_nor_later_ones(computed: list[Any]) -> None:
    blog = Posts({str(n): Post(score=n, start=n, tags=("old",) if n < 1_000 else ()) for n in range(4_000)})
    cheap = Reader(blog.view.select().follow("-score", limit=1))
    await asyncio.sleep(1)
    old = blog.view.select(tags="old", score=at_least(0))
    costly = [Reader(old.select(start=at_least(-n)).follow("-score", limit=1)) for n in range(100)]
    await asyncio.sleep(0.001)
    blog.put("top", Post(score=5_000))
    later = Reader(blog.view.select().follow("-score", limit=2))
    await asyncio.sleep(0.06)
    assert cheap.ids == [["3999"], ["top"]]
    assert later.ids == [["top", "3999"]]
    assert not all(reader.pages for reader in costly)
    await asyncio.sleep(0.5)
    assert all(reader.ids == [["999"]] for reader in costly)
    blog.values.close()


async def test_new_followers_do_not_speed_up_the_pages_of_the_others() -> None:
    blog = Posts({})
    query = blog.view.select()
    reader = Reader(query.follow("-score", limit=1))
    for score in range(100):
        await asyncio.sleep(0.001)
        blog.put(str(score), Post(score=score))
        assert list((await anext(query.follow("-score", limit=1))).entries) == [str(score)]
    await asyncio.sleep(1)
    assert len(reader.pages) <= 4
    assert reader.ids[-1] == ["99"]
    blog.values.close()


async def test_a_page_differs_only_if_one_of_its_entries_was_replaced() -> None:
    blog = Posts({"a": Post(score=float("nan"), likes=Decimal("1.0"))})
    reader = Reader(blog.view.select(author=None).follow())
    await asyncio.sleep(1)
    blog.put("b", Post("bob"))
    await asyncio.sleep(1)
    equal = msgspec.structs.replace(blog.view.items()["a"].value, likes=Decimal("1.00"))
    blog.values.put("a", blog.values.value_version("a") + 1, equal)
    await asyncio.sleep(1)
    assert [str(page.entries["a"].value.likes) for page in reader.pages] == ["1.0", "1.00"]
    blog.values.close()


async def test_followers_and_sums_go_back_with_the_journal() -> None:
    blog = Posts({f"{number:04}": Post(score=0, likes=1) for number in range(1_001)})
    blog.put("0000", Post(score=9, likes=5))
    blog.put("lost", Post(score=8, likes=5))
    query = blog.view.select()
    reader = Reader(query.follow("-score", limit=2))
    assert query.sum("likes") == 1_010
    await asyncio.sleep(1)
    blog.values.begin_reload()
    for number in range(1_001):
        blog.values.publish(f"{number:04}", 1, Post(score=0, likes=1))
    blog.values.end_reload()
    await asyncio.sleep(1)
    assert reader.ids == [["0000", "lost"], ["1000", "0999"]]
    assert query.sum("likes") == 1_001
    blog.values.close()


async def test_a_sorted_live_page_of_a_presence_goes_on_after_the_last_entry_has_left(actor_system: Any) -> None:
    playing = Presence("playing", Standing, indexes=[by_range("points")])
    system = await actor_system()
    pages = system.view(playing).select().follow("-points")
    for user in "ann", "bob":
        assert (await anext(pages)).entries == {}
        async with playing.hold(system, user, Standing(1)):
            assert list((await asyncio.wait_for(anext(pages), 60)).entries) == [user]


async def test_a_second_task_cannot_wait_for_the_same_iterator() -> None:
    blog = Posts({})
    follower = blog.view.select().follow()
    reader = Reader(follower)
    await asyncio.sleep(1)
    with pytest.raises(RuntimeError, match="follow"):
        await anext(follower)
    blog.put("a", Post())
    await asyncio.sleep(1)
    assert reader.ids == [[], ["a"]]
    blog.values.close()


async def test_an_error_reaches_the_followers_of_its_query_only() -> None:
    class Unsortable(float):
        def hex(self) -> str:
            raise ValueError("ambiguous")

    blog = Posts({"a": Post("ann", 1)})
    failing = [Reader(blog.view.select(author="ann").follow("score", limit=1)) for _ in range(2)]
    other = Reader(blog.view.select(author="bob").follow())
    await asyncio.sleep(1)
    blog.put("0", Post("ann", Unsortable()))
    blog.put("b", Post("bob"))
    for reader in failing:
        with pytest.raises(ValueError, match="ambiguous"):
            await reader.task
    await asyncio.sleep(1)
    assert other.ids == [[], ["b"]]
    blog.put("0", None)
    assert list((await anext(blog.view.select(author="ann").follow("score", limit=1))).entries) == ["a"]
    blog.values.close()


async def test_a_missing_partition_ends_a_live_page_unless_it_is_partial() -> None:
    outages: list[str] = []

    def require(ids: object) -> None:
        if outages:
            raise JournalUnavailable(outages[0])

    blog = Posts({})
    view = View(blog.values, require=require)
    whole = Reader(view.select().follow())
    partial = Reader(view.partial().select().follow())
    await asyncio.sleep(1)
    outages.append("Partition 1")
    blog.put("a", Post())
    with pytest.raises(JournalUnavailable):
        await whole.task
    await asyncio.sleep(1)
    assert partial.ids == [[], ["a"]]
    blog.values.close()
