"""Ordered pages, counts and sums: plain use, and generated queries against brute force."""

from __future__ import annotations

from collections.abc import Iterator
from fractions import Fraction
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit.persistence.indexes import by, by_each, by_range, by_window, declared_indexes
from actorkit.readmodel import OneOf, Query, Range, View, after, at_least, at_most, before, between, one_of, ordered
from actorkit.readmodel.lww_map import LwwMap


class Post(msgspec.Struct, frozen=True):
    author: str | None = None
    score: float | None = None
    tags: tuple[str, ...] | None = ()
    labels: dict[str, int] = {}
    start: int | None = None
    end: int | None = None
    likes: float | None = None


INDEXED = declared_indexes(
    "Post", Post, [by("author"), by_range("score"), by_each("tags", "labels"), by_window("start", "end")]
)


class Posts:
    def __init__(self, posts: dict[str, Any], indexed: Any = INDEXED, name: str = "Blog.post", **limits: int) -> None:
        self.values: LwwMap[Any] = LwwMap(indexed=indexed, **limits)
        self.view = View(self.values, name)
        for id, post in posts.items():
            self.put(id, post)

    def put(self, id: str, post: Any) -> None:
        self.values.publish(id, self.values.version(id) + 1, post)


def all_ids(query: Query[Any], order_by: str | None = None, limit: int = 1) -> list[str]:
    page = query.page(order_by, limit=limit)
    ids = list(page.entries)
    while page.next is not None:
        assert len(page.entries) == limit
        page = query.page(order_by, limit=limit, cursor=page.next)
        assert page.entries
        ids += page.entries
    return ids


# ------------------------------------------------------------------------------------------------- against brute force

NAN = float("nan")
ids = st.integers(0, 59).map(str)
names = st.sampled_from("abcd")
numbers = st.integers(0, 6)
posts = st.builds(
    Post,
    author=names | st.sampled_from([None, 7]),
    score=numbers | st.sampled_from([None, NAN, "text", 2.5, float("inf")]),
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
    """Make a few entries fill several levels of the sorted collections."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ordered, "_NODE_MAX", 3)
        patch.setattr(ordered, "_CHUNK_MAX", 3)
        yield


changes = st.lists(st.tuples(ids, posts | st.none()), max_size=4)
histories = st.lists(st.tuples(ids, posts | posts | st.none()), min_size=25, max_size=60)


def blog_after(history: list[tuple[str, Post | None]]) -> Posts:
    blog = Posts({})
    for id, post in history:
        blog.put(id, post)
    return blog


@settings(max_examples=25)
@given(histories, st.lists(st.tuples(conditions, orders, st.integers(1, 7)), min_size=10, max_size=10))
def test_pages_counts_and_sums_equal_brute_force(history: Any, queries: Any) -> None:
    blog = blog_after(history)
    for wanted, order_by, limit in queries:
        query = selected(blog, wanted)
        found = matching(blog, wanted)
        assert all_ids(query, order_by, limit) == [id for id, _ in in_order(list(found.items()), order_by)]
        assert query.count() == len(found)
        assert query.sum("likes") == exact(list(found.values()))
        for field in ("author", "tags", "labels", "score"):
            groups: dict[Any, list[Post]] = {}
            for post in found.values():
                for group in groups_of(post, field):
                    groups.setdefault(group, []).append(post)
            assert query.count(by=field) == {group: len(members) for group, members in groups.items()}
            assert query.sum("likes", by=field) == {group: exact(members) for group, members in groups.items()}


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
