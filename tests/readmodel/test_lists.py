"""The filters of a list page, long reads, and the privacy of entries outside a query."""

import asyncio
from decimal import Decimal
from hashlib import blake2b
from random import Random

import msgspec
import pytest

from actorkit import Unavailable, by, by_range
from actorkit.errors import DeclarationError, InvalidCursor
from actorkit.persistence.indexes import declared_indexes
from actorkit.readmodel import ANY, at_least, at_most, before, between, one_of
from tests.readmodel.blog import Post, Posts, all_ids


@pytest.fixture
def short_slices(monkeypatch):
    for module in ["reading.search", "reading.totals", "query", "view", "changes", "reading.long_pages"]:
        monkeypatch.setattr(f"actorkit.readmodel.{module}.SLICE", 4)
    monkeypatch.setattr("actorkit.readmodel.reading.totals._SCANNED_MAX", 4)
    monkeypatch.setattr("actorkit.readmodel.changes._CHECKED_AT_ONCE_MAX", 4)


def random_post(rng, authors=("ann", "bob", None)):
    score = rng.choice([None, *range(9)])
    return Post(rng.choice(authors), score, tuple(rng.sample("xyz", rng.randrange(3))), likes=rng.randrange(9))


def random_blog(rng):
    return Posts({str(id): random_post(rng) for id in range(120)})


def is_odd(post):
    return post.likes % 2


def test_a_numbered_page_with_optional_filters():
    view = Posts({str(id): Post("ann", id, likes=id) for id in range(10)}).view
    query = view.select(author=ANY, where=is_odd, ids=iter(["1", "2", "3", "5", "7", "gone"]))
    page = query.page("-score", offset=1, limit=2)
    assert list(page.entries) == ["5", "3"]
    assert list(query.page("-score", cursor=page.next).entries) == ["1"]
    assert not query.page(offset=10**30).entries
    assert query.count() == 4
    assert query.select(ids=["1", "9"]).sum("likes") == 1
    assert view.select(ids=[]).count() == 0


def test_a_cursor_goes_on_after_its_entry_has_left_the_filter():
    blog = Posts({str(id): Post(score=1, likes=1) for id in range(3)})
    query = blog.view.select(where=is_odd)
    cursor = query.page("score", limit=1).next
    blog.put("0", Post(score=1, likes=2))
    assert list(query.page("score", cursor=cursor).entries) == ["1", "2"]


def test_wrong_filters_are_refused():
    view = Posts({}).view
    for name, value in [("ids", None), ("ids", "a"), ("where", "a"), ("author", one_of([ANY]))]:
        with pytest.raises(TypeError):
            view.select(**{name: value})
    for read in [view.select, view.find]:
        with pytest.raises(DeclarationError):
            read(auhtor=ANY)
    with pytest.raises(ValueError, match="offset"):
        view.select().page(offset=-1)


@pytest.mark.parametrize(
    "missing",
    [{"author": None}, {"ids": None}, {"score": at_most(None)}, {"score": between(1, None)}],
    ids=repr,
)
async def test_a_missing_value_never_matches_everything(missing):
    view = Posts({"a": Post("ann")}).view
    for read in [view.find, view.changes]:
        with pytest.raises(TypeError, match="ANY"):
            read(**missing)
    with pytest.raises(TypeError, match="ANY"):
        await view.find_async(**missing)
    optional = dict.fromkeys(missing, ANY)
    assert list(view.find(**optional).entries) == ["a"]
    assert list((await view.find_async(**optional)).entries) == ["a"]
    assert [change.id for change in view.changes(present=True, **optional).ready(5)] == ["a"]


async def test_live_pages_with_other_ids_or_predicates_share_nothing():
    view = Posts({"a": Post(likes=1), "b": Post(likes=2)}).view
    followers = [query.follow() for query in [view.select(), view.select(ids=["b"]), view.select(where=is_odd)]]
    assert [list((await anext(each)).entries) for each in followers] == [["a", "b"], ["b"], ["a"]]


@pytest.mark.parametrize(("declared", "asked"), [(Decimal, float), (float, Decimal)])
def test_a_number_in_a_condition_is_read_as_the_type_of_its_field(declared, asked):
    bid = msgspec.defstruct("Bid", [("price", declared), ("fee", declared)])
    indexed = declared_indexes("Bid", bid, [by_range("price"), by("fee")])
    view = Posts({"a": bid(declared("19.99"), declared("19.99"))}, indexed).view
    number = asked("19.99")
    for condition in [number, at_most(number), at_least(number), one_of([number, 1])]:
        assert view.select(price=condition).count() == 1
    assert not view.find(price=before(number)).entries
    assert view.find(fee=number).entries


@pytest.mark.long_cases("1", "2")
@pytest.mark.usefixtures("short_slices")
@pytest.mark.parametrize("seed", range(3))
async def test_filters_and_awaitable_reads_agree_with_brute_force(seed):
    rng = Random(seed)
    view = random_blog(rng).view
    for _ in range(60):
        conditions = {"tags": rng.choice([ANY, "x"]), "score": rng.choice([ANY, ANY, at_least(3)])}
        ids = [str(id) for id in rng.sample(range(130), rng.choice([3, 40, 130]))]
        filters = {"ids": rng.choice([ANY, ids]), "where": rng.choice([None, is_odd])}
        order_by = rng.choice([None, "score", "-score"])
        limit = rng.choice([1, 4, 9, 200])
        offset = rng.choice([0, 3, 30])
        found = view.find(**conditions, **filters).entries
        expected = [id for id in all_ids(view.select(), order_by, 200) if id in found]
        query = view.select(**conditions, **filters)

        page = query.page(order_by, limit=limit, offset=offset)
        assert list(page.entries) == expected[offset : offset + limit]
        awaited = await query.page_async(order_by, limit=limit, offset=offset)
        assert list(awaited.entries) == list(page.entries)
        assert awaited.next == page.next
        assert await query.page_async(order_by, cursor=page.next) == query.page(order_by, cursor=page.next)
        assert await query.count_async() == query.count() == len(expected)
        likes = sum(entry.value.likes for entry in found.values())
        assert await query.sum_async("likes") == query.sum("likes") == likes
        for field in ["score", "tags"]:
            groups = await query.count_async(by=field)
            assert list(groups.items()) == list(view.select(ids=found).count(by=field).items())
        first = view.find(limit=limit, **conditions, **filters)
        assert await view.find_async(limit=limit, **conditions, **filters) == first
        assert dict(view.changes(present=True, **conditions, **filters).ready(limit)) == first.entries


@pytest.mark.usefixtures("short_slices")
@pytest.mark.parametrize("changes_per_turn", [1, 3, pytest.param(15, marks=pytest.mark.thorough)])
async def test_long_reads_beside_changes_miss_no_unchanged_entry_and_keep_a_right_total(changes_per_turn):
    rng = Random(changes_per_turn)
    blog = random_blog(rng)
    steady = {f"{id}s" for id in range(50)}
    for id in steady:
        blog.put(id, Post("eve", 4, likes=1))
    query = blog.view.select()
    changes = blog.view.changes(present=True, where=is_odd)
    mirror = {}
    for _ in range(2):
        sums = [query.sum_async("likes", by="author") for _ in range(2)]
        reads = asyncio.gather(*sums, query.page_async("score", limit=999), blog.view.find_async(), changes.batch(9))
        while not reads.done():
            for _ in range(changes_per_turn):
                blog.put(str(rng.randrange(130)), rng.choice([None, random_post(rng), random_post(rng)]))
            await asyncio.sleep(0)
        first, second, page, found, batch = reads.result()
        mirror.update(batch)
        assert first["eve"] == second["eve"] == 50
        assert steady <= page.entries.keys() & found.entries.keys()
        assert query.sum("likes", by="author") == query.select(where=bool).sum("likes", by="author")
    for _ in range(2):
        mirror.update(changes.ready(999))
    assert {id: entry for id, entry in mirror.items() if entry} == blog.view.scan(is_odd).entries


@pytest.mark.usefixtures("short_slices")
async def test_a_long_sum_follows_the_changes_of_the_entries_that_it_has_read():
    rng = Random(1)
    blog = random_blog(rng)
    reading = asyncio.ensure_future(blog.view.select().sum_async("likes"))
    while not reading.done():
        blog.put(str(rng.randrange(130)), rng.choice([None, random_post(rng)]))
        await asyncio.sleep(0)
    assert reading.result() == sum(entry.value.likes for entry in blog.view.items().values())
    assert len(blog.values.totals.kept) == 1


@pytest.mark.usefixtures("short_slices")
async def test_long_reads_share_one_slice_for_each_turn_and_end_with_the_system():
    blog = random_blog(Random(1))
    seen = []
    reads = [asyncio.ensure_future(blog.view.select(where=seen.append).count_async()) for _ in range(5)]
    reads.append(asyncio.ensure_future(blog.view.select().sum_async("likes")))
    await asyncio.sleep(0)
    for _ in range(30):
        assert len(seen) <= 4
        seen.clear()
        await asyncio.sleep(0)
    blog.values.close()
    for read in reads:
        with pytest.raises(Unavailable):
            await read
    assert not blog.values.totals.kept


@pytest.mark.usefixtures("short_slices")
@pytest.mark.parametrize("hidden_by", ["condition", "ids", "where"])
async def test_no_answer_depends_on_entries_outside_the_query(hidden_by):
    rng = Random(1)
    own = {str(id): random_post(rng, ["ann"]) for id in range(0, 12, 2)}
    blog = Posts(own)
    query = {
        "condition": blog.view.select(author="ann", where=lambda post: 1 / (post.author == "ann")),
        "ids": blog.view.select(ids=own),
        "where": blog.view.select(where=lambda post: post.author == "ann"),
    }[hidden_by]
    values = [b"", *(hex(number).encode() for number in range(9))]
    contents = [("n", b""), ("i", b"0x4"), *(("digest", blake2b(value).digest()) for value in values)]

    async def answers():
        seen = [query.count(), query.count(by="tags"), await query.sum_async("likes", by="score")]
        for order_by in [None, "score", "-score"]:
            for content in contents:
                for id in range(6):
                    cursor = query._order(order_by, 1)._text(msgspec.msgpack.encode((*content, b"%d" % id)))
                    try:
                        seen.append(query.page(order_by, limit=2, cursor=cursor))
                    except InvalidCursor as error:
                        seen.append(error)
                    try:
                        seen.append(await query.page_async(order_by, limit=2, cursor=cursor))
                    except InvalidCursor as error:
                        seen.append(error)
        return list(map(repr, seen))

    alone = await answers()
    for _ in range(4):
        for id in range(1, 24, 2):
            blog.put(str(id), rng.choice([None, random_post(rng, ["bob", None])]))
        assert await answers() == alone


def test_a_group_is_not_written_as_an_entry_outside_the_query_writes_it():
    bid = msgspec.defstruct("Bid", [("owner", str), ("price", Decimal)])
    bids = {"a": bid("ann", Decimal("1.5")), "b": bid("bob", Decimal("1.50"))}
    view = Posts(bids, declared_indexes("Bid", bid, [by("owner", "price")])).view
    assert list(map(str, view.select(owner="bob").count(by="price"))) == ["1.50"]


@pytest.mark.usefixtures("short_slices")
@pytest.mark.parametrize("order_by", [None, "score", "-score"])
async def test_a_long_page_beside_changes_equals_the_page_of_one_instant(order_by):
    rng = Random(1)
    blog = random_blog(rng)
    for _ in range(25):
        query = blog.view.select(where=is_odd, tags=rng.choice([ANY, "x"]), score=rng.choice([ANY, ANY, at_least(2)]))
        cursor = rng.choice([None, blog.view.select().page(order_by, limit=rng.randrange(1, 90)).next])
        options = {"limit": rng.choice([3, 20, 200]), "offset": rng.choice([0, 7]), "cursor": cursor}
        reads = asyncio.gather(*(query.page_async(order_by, **options) for _ in range(2)))
        instants = []
        while not reads.done():
            blog.put(str(rng.randrange(130)), rng.choice([None, random_post(rng), random_post(rng)]))
            page = query.page(order_by, **options)
            instants.append((list(page.entries.items()), page.next))
            await asyncio.sleep(0)
        for page in reads.result():
            assert (list(page.entries.items()), page.next) in instants
    assert not blog.values._watchers


@pytest.mark.usefixtures("short_slices")
def test_a_cheap_page_of_a_large_view_waits_for_no_turn():
    query = random_blog(Random(1)).view.select(tags="x")
    with pytest.raises(StopIteration) as end:
        query.page_async("-score", limit=2).send(None)
    assert end.value.value == query.page("-score", limit=2)


@pytest.mark.usefixtures("short_slices")
async def test_a_costly_live_page_is_computed_in_slices_and_ends_up_current(monkeypatch):
    monkeypatch.setattr("actorkit.readmodel.query._SLICED_KEY_S", 0.001)
    blog = Posts({str(id): Post(score=id, likes=id // 59) for id in range(60)})
    seen = []
    pages = blog.view.select(where=lambda post: seen.append(post) or post.likes).follow("score")

    async def next_ids(change):
        reading = asyncio.ensure_future(anext(pages))
        while not reading.done():
            assert len(seen) <= 12
            if any(post.score == 30 for post in seen):
                blog.put(*change)
            seen.clear()
            await asyncio.sleep(0.002)  # of simulated time
        return list(reading.result().entries)

    assert await next_ids(("59", Post(score=1, likes=1))) == ["59"]
    assert await next_ids(("new", Post(score=0, likes=1))) == ["new", "59"]
    await asyncio.sleep(60)
    blog.put("new", None)
    async with asyncio.timeout(0.4):  # After a quiet time, a change does not wait for 15 pauses.
        assert list((await anext(pages)).entries) == ["59"]
    blog.values.close()


@pytest.mark.parametrize("number", [int, float, Decimal])
def test_a_cursor_at_a_number_is_refused_by_another_version_of_its_view(number):
    posts = {str(id): Post(score=number(id)) for id in range(3)}
    queries = [Posts(posts, view_version=version).view.select() for version in [1, 2, 3, 65_535]]
    for query in queries:
        of_0_4_0 = query._order("score", 1)._text(msgspec.msgpack.encode(("i", b"0x0", b"0")))
        cursor = query.page("score", limit=1).next
        for each in [cursor, of_0_4_0]:
            assert list(query.page("score", cursor=each).entries) == ["1", "2"]
        for other in set(queries) - {query}:
            with pytest.raises(InvalidCursor, match="another version"):
                other.page("score", cursor=cursor)


def test_a_cursor_at_a_text_is_refused_by_another_version_of_its_view():
    posts = {name: Post(author=name) for name in "abc"}
    indexed = declared_indexes("Post", Post, [by_range("author")])
    queries = [Posts(posts, indexed, view_version=version).view.select() for version in range(1, 12)]
    for query in queries:
        of_0_4_0 = query._order("author", 1)._text(msgspec.msgpack.encode(("s", b"a", b"a")))
        cursor = query.page("author", limit=1).next
        for each in [cursor, of_0_4_0]:
            assert list(query.page("author", cursor=each).entries) == ["b", "c"]
        for other in set(queries) - {query}:
            with pytest.raises(InvalidCursor, match="another version"):
                other.page("author", cursor=cursor)
