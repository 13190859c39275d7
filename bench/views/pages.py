"""The top 20 of a view whose entries keep changing: by the view's size, against PostgreSQL, and with 1,000 followers.

The view is filled directly, as replication would fill it. Before each query, one article moves to the top.
"""

import asyncio
import json
import random
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import asyncpg
import msgspec

import actorkit
from actorkit import View, by, by_each, by_range
from actorkit.persistence.indexes import declared_indexes
from actorkit.readmodel.reading.lww_map import LwwMap
from bench.measure import interleaved, result
from tests.support.postgres import running_server

SMALL = 10_000
LARGE = 100_000
TAGS = [f"tag-{number}" for number in range(50)]
TAGS_PER_ARTICLE = 3
QUERIES = 5_000
ROUNDS = 5
FOLLOWERS = 1_000
FOLLOW_S = 3.0
CHANGE_EVERY_S = 0.005

SCHEMA = """
CREATE TABLE article (id text PRIMARY KEY, title text, author text, tags text[], active bigint, likes int);
CREATE INDEX ON article (active, id);
CREATE TABLE tagged (tag text, active bigint, id text, PRIMARY KEY (id, tag));
CREATE INDEX ON tagged (tag, active, id);
"""
TOP = "SELECT * FROM article ORDER BY active DESC, id DESC LIMIT 21"
TOP_OF_TAG = """
SELECT article.* FROM tagged JOIN article USING (id) WHERE tag = $1 ORDER BY tagged.active DESC, tagged.id DESC LIMIT 21
"""
TOUCH = "WITH tags AS (UPDATE tagged SET active = $2 WHERE id = $1) UPDATE article SET active = $2 WHERE id = $1"


class Article(msgspec.Struct, frozen=True):
    title: str
    author: str
    tags: tuple[str, ...]
    active: int
    likes: int


class Articles:
    def __init__(self, size: int) -> None:
        self.rng = random.Random(1)
        self.ids = [f"{self.rng.getrandbits(64):x}" for _ in range(size)]
        indexed = declared_indexes("Article", Article, [by("author"), by_each("tags"), by_range("active")])
        self.values: LwwMap[Article] = LwwMap(indexed=indexed)
        self.view = View(self.values, "Article.listing")
        self.clock = size
        for number, id in enumerate(self.ids):
            tags = tuple(self.rng.sample(TAGS, TAGS_PER_ARTICLE))
            self.values.publish(id, 1, Article(f"Article {number}", f"author-{number % 1_000}", tags, number, 0))

    def touch(self) -> str:
        id = self.rng.choice(self.ids)
        article, version = self.values.entries[id]
        self.clock += 1
        self.values.publish(id, version + 1, msgspec.structs.replace(article, active=self.clock))
        return id

    async def page_us(self, *, tagged: bool) -> float:
        spent_s = 0.0
        for _ in range(QUERIES):
            self.touch()
            conditions = {"tags": self.rng.choice(TAGS)} if tagged else {}
            begin_s = time.perf_counter()
            self.view.select(**conditions).page("-active")
            spent_s += time.perf_counter() - begin_s
        return 1e6 * spent_s / QUERIES


async def _load(db: Any, articles: Articles) -> None:
    await db.execute(SCHEMA)
    rows = [(id, *msgspec.structs.astuple(entry.value)) for id, entry in articles.view.items().items()]
    await db.copy_records_to_table("article", records=rows)
    await db.execute("INSERT INTO tagged SELECT unnest(tags), active, id FROM article")
    await db.execute("VACUUM ANALYZE")
    await db.execute("SET synchronous_commit = off")
    page = articles.view.select(tags=TAGS[0]).page("-active", limit=21)
    assert [row["id"] for row in await db.fetch(TOP_OF_TAG, TAGS[0])] == list(page.entries)


async def _query_us(db: Any, articles: Articles, *, tagged: bool) -> float:
    spent_s = 0.0
    for _ in range(QUERIES):
        id = articles.touch()
        await db.execute(TOUCH, id, articles.clock)
        query = (TOP_OF_TAG, articles.rng.choice(TAGS)) if tagged else (TOP,)
        begin_s = time.perf_counter()
        await db.fetch(*query)
        spent_s += time.perf_counter() - begin_s
    return 1e6 * spent_s / QUERIES


async def _percent_of_a_core(articles: Articles) -> float:
    begin_s = time.monotonic()
    begin_cpu_s = time.process_time()
    while time.monotonic() < begin_s + FOLLOW_S:
        articles.touch()
        await asyncio.sleep(CHANGE_EVERY_S)
    return 100 * (time.process_time() - begin_cpu_s) / (time.monotonic() - begin_s)


async def _followers(articles: Articles) -> dict[str, Any]:
    async def follow() -> int:
        pages = 0
        async for _ in articles.view.select().follow("-active"):
            pages += 1
        return pages

    without = await _percent_of_a_core(articles)
    followers = [asyncio.ensure_future(follow()) for _ in range(FOLLOWERS)]
    added = [await _percent_of_a_core(articles) - without for _ in range(ROUNDS)]
    articles.values.close()
    pages_per_s = min(await asyncio.gather(*followers)) / (ROUNDS * FOLLOW_S)
    question = f"CPU that {FOLLOWERS:,} followers of a changing page add, against the target"
    return result(question, "% of a core", added, [10.0] * ROUNDS, target=1.0, at_most=True, pages_per_s=pages_per_s)


async def _measure(url: str) -> list[dict[str, Any]]:
    small = Articles(SMALL)
    large = Articles(LARGE)
    lines: list[dict[str, Any]] = []
    db = await asyncpg.connect(url)
    try:
        await _load(db, large)
        for name, tagged in [("the top 20", False), ("the top 20 of a tag", True)]:
            ours: Callable[[], Awaitable[float]] = partial(large.page_us, tagged=tagged)
            times = await interleaved(ours, partial(small.page_us, tagged=tagged), rounds=ROUNDS)
            lines.append(result(f"{name} of {LARGE:,}, against {SMALL:,}", "µs", *times, target=1.5, at_most=True))
            times = await interleaved(ours, partial(_query_us, db, large, tagged=tagged), rounds=ROUNDS)
            lines.append(result(f"{name} of {LARGE:,}, against PostgreSQL", "µs", *times, target=0.2, at_most=True))
    finally:
        await db.close()
    return [*lines, await _followers(large)]


def run() -> list[dict[str, Any]]:
    with running_server() as server:
        return actorkit.run(_measure(server.url))


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
