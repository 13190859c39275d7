"""A view of posts with every kind of index, without a system."""

from typing import Any

import msgspec

from actorkit.persistence.indexes import by, by_each, by_range, by_window, declared_indexes
from actorkit.readmodel import Query, View
from actorkit.readmodel.reading.lww_map import LwwMap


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
