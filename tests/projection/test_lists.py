"""A ``Projection``'s handler with ``many=True`` gets lists of events."""

from collections.abc import Sequence

import pytest
import sqlalchemy as sa

from actorkit import ActorSystem
from actorkit.errors import DeclarationError
from actorkit.projection import AtLeastOnce, Cause, Projection, Projections, Table, key, on
from tests.projection.boxes import Box, Other, Put, ask


class Numbers(Projection):
    numbers = sa.Table("number", sa.MetaData(), sa.Column("box", sa.Text), sa.Column("n", sa.Integer))

    def __init__(self):
        self.calls = []

    @on(Put, many=True, when=lambda event: event.what != "skipped")
    async def put(self, events: list[Put], causes: Sequence[Cause], db):
        self.calls.append([event.number for event in events])
        rows = [{"box": cause.entity, "n": event.number} for event, cause in zip(events, causes, strict=True)]
        await db.execute(sa.insert(self.numbers), rows)
        if any(event.what == "bad" for event in events):
            raise ValueError("bad")

    @on(Other)
    async def other(self, event: Other, db):
        self.calls.append(event.number)


class InOrder(Numbers, ordered=True):
    pass


@pytest.fixture
async def system():
    async with ActorSystem("memory://", shards=1, entities=[Box]) as system:
        yield system


@pytest.mark.parametrize(
    ("declared", "calls"),
    [(Numbers, [[1, 2, 11, 12], 3, 13, [4, 14]]), (InOrder, [[1, 2], 3, [4, 11, 12], 13, [14]])],
)
async def test_lists_are_as_long_as_the_order_of_events_allows(system, url, declared, calls):
    for id, base in (("a", 0), ("b", 10)):
        box = system.get(Box, id)
        await box.put(base + 1)
        await box.put(0, "skipped")
        await box.put(base + 2)
        await box.other(base + 3)
        await box.put(base + 4)
    numbers = declared()
    async with Projections(system, url, [numbers]) as tables:
        await tables.caught_up(numbers)
        assert await ask(tables, "SELECT box, sum(n) FROM number GROUP BY box ORDER BY box") == [("a", 7), ("b", 37)]
    assert numbers.calls == calls


async def test_a_list_that_fails_is_undone_and_only_the_failing_event_becomes_a_dead_letter(system, url):
    for id, number, what in (("a", 1, ""), ("a", 2, "bad"), ("a", 3, ""), ("b", 4, "")):
        await system.get(Box, id).put(number, what)
    async with Projections(system, url, [Numbers()]) as tables:
        await tables.caught_up(Numbers)
        assert await ask(tables, "SELECT n FROM number ORDER BY n") == [(1,), (4,)]
        assert await ask(tables, "SELECT stream, sequence FROM actorkit_dead_letter") == [(b"trouble.box/a", 2)]


def test_only_a_projection_takes_lists():
    with pytest.raises(DeclarationError, match=r"Rows\.put has many=True"):

        class Rows(Table):
            id: str = key()

            @on(Put, many=True)
            def put(self, events): ...

    with pytest.raises(DeclarationError, match=r"Sink\.put has many=True"):

        class Sink(AtLeastOnce, name="sink"):
            @on(Put, many=True)
            async def put(self, events): ...


@pytest.mark.parametrize(
    ("events", "causes", "named"), [(Put, list, "Put"), (list[Other], list, "Other"), (list[Put], Cause, "Cause")]
)
def test_annotations_that_contradict_the_lists_are_refused(events, causes, named):
    with pytest.raises(DeclarationError, match=named):

        class Wrong(Projection):
            @on(Put, many=True)
            async def put(self, some: events, why: causes, db): ...
