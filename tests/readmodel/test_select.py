"""Ordered pages, counts and sums: plain use, and generated queries against brute force."""

import enum
import math
import re
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from itertools import cycle, permutations, product
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit import Sealed
from actorkit.errors import DeclarationError, InvalidCursor
from actorkit.persistence.indexes import by, by_range, declared_indexes
from actorkit.problems import Problem
from actorkit.readmodel import Entry, Query, after, at_least, at_most, before, between, one_of
from actorkit.readmodel.conditions import OneOf, Range
from actorkit.readmodel.reading import index, ordered, totals
from tests.readmodel.blog import Post, Posts, all_ids

BLOG = {
    "a": Post("ann", 3, ("python", "sql"), {"floor": 1}, likes=1),
    "b": Post("bob", None, ("python",), likes=2),
    "c": Post("ann", 5, ("rust",), likes=4),
    "d": Post(None, 3, ("python",), likes=None),
    "e": Post("cy", float("nan"), (), likes=8),
}


def test_pages_are_sorted_and_entries_without_a_value_come_last() -> None:
    everything = Posts(BLOG).view.select()
    assert all_ids(everything) == ["a", "b", "c", "d", "e"]
    assert all_ids(everything, "score") == ["a", "d", "c", "b", "e"]
    assert all_ids(everything, "-score") == ["c", "d", "a", "b", "e"]
    assert everything.select(tags="python").page("-score", limit=1).entries == {"d": Entry(BLOG["d"], 1)}
    assert everything.page(limit=10**30).next is None


@pytest.mark.parametrize(
    ("conditions", "found"),
    [
        ({"tags": "python"}, "abd"),
        ({"tags": one_of(["python", "sql"])}, "abd"),
        ({"score": at_least(3)}, "acd"),
        ({"ids": ["d", "unknown", "a", "a"]}, "ad"),
        ({"tags": "python", "score": 3}, "ad"),
        ({"tags": "python", "ids": ["a", "b", "c", "e"], "where": lambda post: post.likes > 1}, "b"),
        ({"tags": "java"}, ""),
    ],
)
def test_a_page_is_right_whether_or_not_all_candidates_fit(conditions: dict[str, Any], found: str) -> None:
    query = Posts(BLOG).view.select(**conditions)
    for limit, offset in product(range(1, 6), range(3)):
        page = query.page(limit=limit, offset=offset)
        assert "".join(page.entries) == found[offset : offset + limit]
        rest = found[offset + limit :]
        if rest:
            assert "".join(query.page(cursor=page.next).entries) == rest
        else:
            assert page.next is None


@pytest.mark.parametrize("limit", [1, 20])
def test_a_predicate_that_raises_stop_iteration_fails_the_page(limit: int) -> None:
    query = Posts(BLOG).view.select(tags="python", where=lambda post: next(iter(())))
    with pytest.raises(RuntimeError, match="StopIteration"):
        query.page(limit=limit)


def test_counts_and_sums_by_group() -> None:
    everything = Posts(BLOG).view.select()
    assert everything.select(author=one_of(["ann", "bob"])).count() == 3
    assert list(everything.count(by="tags").items()) == [("python", 3), ("rust", 1), ("sql", 1)]
    assert everything.sum("likes") == 15
    assert everything.sum("likes", by="author") == {"ann": 5, "bob": 2, "cy": 8, None: 0}
    with pytest.raises(TypeError, match="author"):
        everything.sum("author")


@pytest.mark.parametrize(
    ("values", "total"),
    [
        ([1e16, 1.0, -1e16], 1.0),
        ([1e308, 1e308, -1e308], 1e308),
        ([1e308, 1e308], math.inf),
        ([math.inf, -math.inf, 1.0], math.nan),
        ([10**30, 1], 10**30 + 1),
        ([Decimal("1e30"), Decimal("0.01"), Decimal("-1e30")], Decimal("0.01")),
        ([timedelta(days=1), None, timedelta(microseconds=1)], timedelta(days=1, microseconds=1)),
    ],
)
def test_a_sum_is_exact_in_any_order(values: list[Any], total: Any) -> None:
    for order in permutations(values):
        blog = Posts({str(number): Post(likes=value) for number, value in enumerate(order)})
        assert repr(blog.view.select().sum("likes")) == repr(total)


@pytest.mark.parametrize("base", [1, 0.1, Decimal("1.50")], ids=repr)
@pytest.mark.parametrize(
    "visitor", [7, 1e308, 5e-324, math.nan, -math.inf, Decimal("0.001"), Decimal("1e30"), Decimal("sNaN")], ids=repr
)
def test_a_value_that_has_left_a_kept_sum_leaves_no_trace(base: Any, visitor: Any) -> None:
    posts = {str(number): Post(likes=base) for number in range(5)}
    blog = Posts(posts)
    query = blog.view.select()
    before = query.sum("likes")
    blog.put("visitor", Post(likes=visitor))
    assert repr(query.sum("likes")) == repr(Posts({**posts, "visitor": Post(likes=visitor)}).view.select().sum("likes"))
    blog.put("visitor", None)
    assert repr(query.sum("likes")) == repr(before)


@pytest.mark.parametrize(
    ("value", "error"), [(Decimal("1e999999999"), OverflowError), (Decimal("1e-5000"), OverflowError), ("1", TypeError)]
)
def test_a_sum_that_cannot_be_computed_is_refused_until_its_cause_has_left(value: Any, error: type[Exception]) -> None:
    blog = Posts({str(number): Post(likes=Decimal(1)) for number in range(5)})
    query = blog.view.select()
    assert query.sum("likes") == 5
    blog.put("0", Post(likes=value))
    for _ in range(2):
        with pytest.raises(error, match="likes"):
            query.sum("likes")
    blog.put("0", None)
    assert query.sum("likes") == 4


def test_a_group_leaves_and_returns_in_its_place() -> None:
    blog = Posts(BLOG)
    query = blog.view.select()
    query.sum("likes", by="author").clear()
    blog.put("b", None)
    assert query.sum("likes", by="author") == {"ann": 5, "cy": 8, None: 0}
    blog.put("f", Post("bob", likes=3))
    assert list(query.sum("likes", by="author").items()) == [("ann", 5), ("bob", 3), ("cy", 8), (None, 0)]


def test_kept_totals_and_orders_are_bounded_and_dropped_when_unused() -> None:
    blog = Posts({str(number): Post("ann", number, likes=1) for number in range(10)})
    for number in range(100):
        assert blog.view.select(score=at_least(-number)).sum("likes") == 10
        blog.view.select(author="ann").page("score")
    by_ann = blog.values.indexes.index("author").part("ann")
    assert len(blog.values.totals.kept) == 64
    assert by_ann.presorted
    for number in range(30):
        blog.put("0", Post("ann", 20 + number, likes=2))
    assert not blog.values.totals.kept
    assert not blog.values.totals._log
    assert not by_ann.presorted
    assert blog.view.select(score=at_least(0)).sum("likes") == 11
    assert all_ids(blog.view.select(author="ann"), "score") == [*"1234567890"]


def test_the_sum_of_a_misspelled_field_is_refused_even_without_entries() -> None:
    with pytest.raises(DeclarationError, match=r"'like'.*likes"):
        Posts({}).view.select().sum("like")
    assert Posts({}).view.select().sum("likes") == 0


def test_a_value_type_that_cannot_be_hashed_is_summed() -> None:
    record = msgspec.defstruct("Record", [("likes", int)])
    declared = declared_indexes("it", Annotated[record, {"unit": "likes"}], [])
    assert Posts({}, declared).view.select().sum("likes") == 0
    assert Posts({"a": record(2)}, declared).view.select().sum("likes") == 2


@pytest.mark.parametrize("declare", [by, by_range])
def test_a_datetime_group_is_a_condition_and_so_is_a_time_in_a_repeated_hour(declare: Any) -> None:
    def view_of(kind: Any, times: list[datetime]) -> Any:
        record = msgspec.defstruct("Record", [("at", kind)])
        records = {str(number): record(time) for number, time in enumerate(times)}
        return Posts(records, declared_indexes("it", record, [declare("at")])).view

    first = datetime(2024, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    second = first.replace(fold=1)
    zoned = view_of(datetime, [first.astimezone(timezone.max), second.astimezone(UTC)])
    assert all_ids(zoned.select(at=first)) == ["0"]
    assert list(zoned.find(at=second).entries) == ["1"]
    assert [str(time) for time in zoned.select().count(by="at")] == [f"2024-10-27 0{n}:30:00+00:00" for n in (0, 1)]

    naive = view_of(Annotated[datetime, msgspec.Meta(tz=False)], [first.replace(tzinfo=None)])
    assert naive.select().count(by="at") == {first.replace(tzinfo=None): 1}


@pytest.mark.parametrize(
    ("conditions", "found"),
    [
        ({"author": None}, ["d"]),
        ({"score": None}, ["b"]),
        ({"tags": None}, []),
        ({"author": one_of([])}, []),
        ({"author": one_of([None, "bob"])}, ["b", "d"]),
        ({"author": ""}, []),
    ],
)
def test_no_value_means_everything(conditions: dict[str, Any], found: list[str]) -> None:
    assert all_ids(Posts(BLOG).view.select(**conditions)) == found


@pytest.mark.parametrize(
    "conditions",
    [
        {"labels": {}},
        {"labels": {"floor": None}},
        {"labels": one_of([{}])},
        {"author": {}},
        {"author": []},
        {"tags": ()},
        {"score": one_of([Range()])},
        {"score": math.nan},
        *[{"score": each(None)} for each in (after, at_least, at_most, before)],
        {"score": between(None, 4)},
        {"score": between(4, None)},
    ],
    ids=repr,
)
def test_a_condition_that_could_widen_a_query_is_refused(conditions: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match=next(iter(conditions))):
        Posts(BLOG).view.select(**conditions)


def test_mistakes_are_refused() -> None:
    view = Posts(BLOG).view
    with pytest.raises(TypeError, match="one_of"):
        one_of("ann")
    with pytest.raises(TypeError, match="author"):
        view.find(author=one_of(["ann"]))
    with pytest.raises(DeclarationError, match="likes"):
        view.select(likes=None)
    for order_by in ("author", "-likes", "", "--score"):
        with pytest.raises(DeclarationError):
            view.select().page(order_by)
    with pytest.raises(ValueError, match="limit"):
        view.select().page(limit=0)


def test_a_query_only_narrows_and_does_not_change_with_its_arguments() -> None:
    labels = {"floor": 1}
    by_ann = Posts(BLOG).view.select(author="ann")
    labelled = by_ann.select(labels=labels)
    labels.clear()
    assert all_ids(labelled) == ["a"]
    assert all_ids(by_ann.select(author="bob")) == []
    assert all_ids(by_ann.select(author=one_of(["ann", "bob", None]))) == ["a", "c"]


@pytest.mark.parametrize("name", ["self", "cursor", "order_by", "by", "conditions"])
def test_a_field_may_have_the_name_of_a_parameter(name: str) -> None:
    record = msgspec.defstruct("Record", [(name, int)])
    view = Posts({"a": record(1), "b": record(2)}, declared_indexes("it", record, [by_range(name)])).view
    assert all_ids(view.select(**{name: after(0)}).select(**{name: 2}), name) == ["b"]


def test_nan_does_not_find_the_entries_without_a_value() -> None:
    view = Posts(BLOG, declared_indexes("it", Post, [by("score")])).view
    assert view.select(score=math.nan).count() == 0
    assert view.find(score=math.nan).entries == {}


# ------------------------------------------------------------------------------------------------------------- cursors


class Level(enum.IntEnum):
    LOW = 1


class Colour(enum.StrEnum):
    RED = "red"


def sorted_by_value(kind: Any, values: list[Any], name: str = "Blog.post") -> Posts:
    """Return a view that has each value twice. The ids rise with the position in ``values``."""
    record = msgspec.defstruct("Record", [("value", kind | None)])
    records = {f"{number}/é {copy}": record(value) for number, value in enumerate(values) for copy in "ab"}
    return Posts(records, declared_indexes("it", record, [by_range("value")]), name)


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (int, [-(10**5_000), -(2**64), False, Level.LOW, 2**53, 2**53 + 1, 2**64]),
        (float, [-math.inf, -0.0, 5e-324, 0.1, 0.1 + 2**-56, 1, math.inf]),
        (Decimal, [Decimal("-Inf"), Decimal("0.1"), Decimal("0.1" + "0" * 40 + "1"), Decimal("1e400")]),
        (str, ["", "\0", "a&b=/+", Colour.RED, "x" * 60_000, "x" * 60_000 + "y", "\ud800", "😀"]),
        (bytes, [b"", b"\0", b"\xff" * 512]),
        (date, [date.min, date(2024, 2, 29), date.max]),
        (datetime, [datetime.min, datetime(2024, 1, 1, tzinfo=timezone.max), datetime(2024, 1, 1), datetime.max]),  # noqa: DTZ001, DTZ901
        (timedelta, [timedelta.min, timedelta(), timedelta.max - timedelta.resolution, timedelta.max]),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_a_cursor_carries_any_sort_value_to_another_node(kind: Any, values: list[Any]) -> None:
    nodes = cycle([sorted_by_value(kind, [*values, None]).view.select() for _ in range(2)])
    *valued, none_a, none_b = next(nodes).page(limit=99).entries
    for order_by, expected in [("value", valued), ("-value", valued[::-1])]:
        cursor = None
        for id in [*expected, none_a, none_b]:
            page = next(nodes).page(order_by, limit=1, cursor=cursor)
            assert list(page.entries) == [id]
            cursor = page.next
            assert cursor is None or re.fullmatch(r"[\w-]{1,800}", cursor, re.ASCII)
        assert cursor is None


def test_a_sealed_value_cannot_be_a_sort_value_and_so_never_enters_a_cursor() -> None:
    with pytest.raises(DeclarationError, match="mail"):
        declared_indexes("it", msgspec.defstruct("Record", [("mail", Sealed[str])]), [by_range("mail")])


def test_a_damaged_cursor_is_refused() -> None:
    query = Posts(BLOG).view.select()
    cursor = query.page("score", limit=1).next
    assert cursor is not None
    truncated = [cursor[:length] for length in range(len(cursor))]
    altered = [cursor[:at] + chr(ord(cursor[at]) ^ 1) + cursor[at + 1 :] for at in range(len(cursor))]
    others: list[Any] = [cursor + "A", cursor + "=", f" {cursor}", "é", "A" * 1_000_000, cursor.encode(), 7]
    for damaged in [*truncated, *altered, *others]:
        with pytest.raises(InvalidCursor, match=r"Blog\.post") as raised:
            query.page("score", cursor=damaged)
        assert Problem.of(raised.value).status == 400


def test_a_cursor_of_another_order_view_or_field_type_is_refused() -> None:
    days = [date(2024, 1, 1)]
    cursor = sorted_by_value(date, days).view.select().page("value", limit=1).next
    for blog, order_by in [
        (sorted_by_value(date, days), "-value"),
        (sorted_by_value(date, days), None),
        (sorted_by_value(date, days, "Blog.draft"), "value"),
        (sorted_by_value(datetime, []), "value"),
    ]:
        with pytest.raises(InvalidCursor):
            blog.view.select().page(order_by, cursor=cursor)


@pytest.mark.parametrize(
    "content",
    [
        ("s", b"a", b"a"),
        ("f", b"nan", b"a"),
        ("d", b"sNaN", b"a"),
        ("f", b"0x1p9999", b"a"),
        ("?", b"", b"a"),
        ("i",),
        5,
    ],
    ids=repr,
)
def test_a_cursor_with_a_right_checksum_and_a_wrong_content_is_refused(content: Any) -> None:
    query = Posts(BLOG).view.select()
    cursor = query._order("score", 1)._text(msgspec.msgpack.encode(content))
    with pytest.raises(InvalidCursor):
        query.page("score", cursor=cursor)


def test_a_cursor_at_a_very_long_value_is_refused_once_that_has_changed() -> None:
    blog = sorted_by_value(str, ["x" * 1_000])
    page = blog.view.select().page("value", limit=1)
    blog.put(*page.entries, None)
    with pytest.raises(InvalidCursor, match="changed"):
        blog.view.select().page("value", cursor=page.next)


# ------------------------------------------------------------------------------------------------- against brute force

ids = st.integers(0, 59).map(str)
names = st.sampled_from("abcd")
numbers = st.integers(0, 6)
posts = st.builds(
    Post,
    author=names | st.sampled_from([None, 7]),
    score=numbers | st.sampled_from([None, math.nan, "text", 2.5, float("inf")]),
    tags=st.none() | st.lists(names, max_size=3).map(tuple),
    labels=st.dictionaries(names, st.integers(0, 1), max_size=3),
    start=st.none() | numbers,
    end=st.none() | numbers,
    likes=st.sampled_from([None, 0.1, 1.0, 1e16, -1e16]),
)
ranges = st.one_of(
    *[numbers.map(each) for each in (after, at_least, at_most, before)], st.builds(between, numbers, numbers)
)


def values_or_choices(values: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return values | st.none() | st.lists(values | st.none(), max_size=4).map(one_of)


conditions = st.lists(
    st.tuples(st.sampled_from(["author", "tags"]), values_or_choices(names))
    | st.tuples(st.sampled_from(["score", "start", "end"]), ranges | values_or_choices(numbers))
    | st.tuples(st.just("labels"), st.dictionaries(names, st.integers(0, 1), min_size=1, max_size=2)),
    max_size=3,
)
orders = st.sampled_from([None, "score", "-score", "start", "-start"])


def is_number(value: Any) -> bool:
    return isinstance(value, int | float) and value == value


def meets(value: Any, wanted: Any) -> bool:
    if isinstance(wanted, OneOf):
        return any(meets(value, each) for each in wanted.values)
    if isinstance(wanted, Range):
        low, high, with_low, with_high = wanted
        return (
            is_number(value)
            and (low is None or value > low or (with_low and value == low))
            and (high is None or value < high or (with_high and value == high))
        )
    if isinstance(wanted, dict):
        return wanted.items() <= value.items()
    return wanted in value if isinstance(value, tuple) else value == wanted


def matching(blog: Posts, wanted: list[tuple[str, Any]]) -> dict[str, Post]:
    entries = blog.view.items().items()
    return {id: post for id, (post, _) in entries if all(meets(getattr(post, name), each) for name, each in wanted)}


def in_order(found: list[tuple[str, Post]], order_by: str | None) -> list[tuple[str, Post]]:
    name = (order_by or "").lstrip("-")
    valued = [each for each in found if is_number(getattr(each[1], name, None))]
    others = [each for each in found if not is_number(getattr(each[1], name, None))]
    valued.sort(key=lambda each: (getattr(each[1], name), each[0]), reverse=order_by != name)
    return valued + sorted(others, key=lambda each: each[0])


def selected(blog: Posts, wanted: list[tuple[str, Any]]) -> Query[Post]:
    query = blog.view.select()
    for name, each in wanted:
        query = query.select(**{name: each})
    return query


def groups_of(post: Post, field: str) -> set[Any]:
    value = getattr(post, field)
    if isinstance(value, dict | tuple):
        return set(value.items() if isinstance(value, dict) else value)
    is_valid = isinstance(value, str) if field == "author" else is_number(value)
    return {value} if is_valid or value is None else set()


def exact(found: list[Post]) -> float:
    return float(sum(Fraction(post.likes) for post in found if post.likes is not None))


@pytest.fixture(autouse=True, scope="module")
def small_nodes() -> Iterator[None]:
    """Make a few entries fill several levels of the sorted collections, and use every plan."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ordered, "_NODE_MAX", 3)
        patch.setattr(ordered, "_CHUNK_MAX", 3)
        patch.setattr(index, "_PRESORTED_PER_PAGE", 2)
        patch.setattr(index, "_PRESORTED_MIN", 2)
        patch.setattr(index, "_PRESORTED_UNUSED_MAX", 1)
        patch.setattr(totals, "_SCANNED_MAX", 0)
        patch.setattr(totals, "_SCANNED_PER_CHANGE", 1)
        yield


changes = st.lists(st.tuples(ids, posts | st.none()), max_size=4)
histories = st.lists(st.tuples(ids, posts | posts | st.none()), min_size=25, max_size=60)


def blog_after(history: list[tuple[str, Post | None]]) -> Posts:
    blog = Posts({})
    for id, post in history:
        blog.put(id, post)
    return blog


@pytest.mark.thorough
@settings(max_examples=25)
@given(histories, st.lists(st.tuples(conditions, orders, st.integers(1, 7)), min_size=10, max_size=10))
def test_pages_counts_and_sums_equal_brute_force(history: Any, queries: Any) -> None:
    blog = blog_after(history)
    for wanted, order_by, limit in queries:
        query = selected(blog, wanted)
        found = matching(blog, wanted)
        assert all_ids(query, order_by, limit) == [id for id, _ in in_order(list(found.items()), order_by)]
        check_totals(query, found)


def check_totals(query: Query[Post], found: dict[str, Post]) -> None:
    assert query.count() == len(found)
    assert query.sum("likes") == exact(list(found.values()))
    for field in ("author", "tags", "labels", "score"):
        groups: dict[Any, list[Post]] = {}
        for post in found.values():
            for group in groups_of(post, field):
                groups.setdefault(group, []).append(post)
        assert query.count(by=field) == {group: len(members) for group, members in groups.items()}
        assert query.sum("likes", by=field) == {group: exact(members) for group, members in groups.items()}


@pytest.mark.thorough
@settings(max_examples=15)
@given(histories, st.lists(conditions, min_size=4, max_size=4), st.lists(changes, min_size=8, max_size=8))
def test_kept_counts_and_sums_equal_brute_force(history: Any, queries: Any, rounds: Any) -> None:
    blog = blog_after(history)
    for turn, changed in enumerate(rounds):
        for id, post in changed:
            blog.put(id, post)
        for wanted in queries[turn % 3 :]:
            check_totals(selected(blog, wanted), matching(blog, wanted))


@pytest.mark.thorough
@settings(max_examples=12)
@given(histories, st.lists(changes, min_size=6, max_size=6))
def test_the_order_of_a_term_follows_changes(history: Any, rounds: Any) -> None:
    blog = blog_after(history)
    for changed in rounds:
        for id, post in changed:
            blog.put(id, post)
        for wanted in [("tags", "a"), ("tags", "b"), ("author", "a"), ("author", None), ("labels", {"a": 1})]:
            for order_by in ("-score", "score", "start"):
                expected = in_order(list(matching(blog, [wanted]).items()), order_by)
                assert all_ids(selected(blog, [wanted]), order_by, 2) == [id for id, _ in expected]


@pytest.mark.thorough
@settings(max_examples=20)
@given(histories, conditions, orders, st.integers(1, 4), st.lists(changes, min_size=8, max_size=8))
def test_a_cursor_keeps_its_place_while_entries_change(
    history: Any, wanted: Any, order_by: str | None, limit: int, rounds: Any
) -> None:
    blog = blog_after(history)
    query = selected(blog, wanted)
    page = query.page(order_by, limit=limit)
    for changed in rounds:
        if page.next is None:
            break
        last_id, (last_post, _) = list(page.entries.items())[-1]
        for id, post in changed:
            blog.put(id, post)
        # The marker sorts after an entry that is still at the cursor's place, in either direction.
        marker = (last_id, last_post)
        listed = in_order([*matching(blog, wanted).items(), marker], order_by)
        rest = [id for id, _ in listed[next(at for at, each in enumerate(listed) if each is marker) + 1 :]]
        page = query.page(order_by, limit=limit, cursor=page.next)
        assert list(page.entries) == rest[:limit]
        assert (page.next is not None) == (len(rest) > limit)
