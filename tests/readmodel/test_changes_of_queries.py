"""``Query.changes``, and subscribers that sleep through the writes that do not concern them."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import Struct

from actorkit.errors import InvalidCursor
from actorkit.persistence.indexes import by, by_each, by_range, declared_indexes
from actorkit.readmodel import ANY, at_least, one_of
from actorkit.readmodel.reading.lww_map import LwwMap
from actorkit.readmodel.view import View
from tests.support.loops import VirtualLoop


class Letter(Struct, frozen=True):
    to: str | None
    tags: tuple[str, ...] = ()
    words: int = 0


INDEXED = declared_indexes("Letter", Letter, [by("to"), by_each("tags"), by_range("words")])
QUERIES = [
    {},
    {"to": "ann"},
    {"to": None},
    {"to": ANY, "tags": "red"},
    {"to": one_of(["ann", None])},
    {"to": one_of([])},
    {"to": "bob", "tags": "red"},
    {"ids": ["a", "b"]},
    {"ids": ["b", "c"], "words": at_least(1)},
    {"words": at_least(1)},
    {"where": lambda letter: letter.to == "bob"},
]
LETTERS = st.builds(
    Letter, st.sampled_from(["ann", "bob", None]), st.sampled_from([(), ("red",), ("red", "blue")]), st.integers(0, 2)
)


def letters(**present):
    values = LwwMap(indexed=INDEXED)
    for id, letter in present.items():
        values.publish(id, 1, letter)
    return values, View(values)


async def mirror(changes, shown):
    async for id, entry in changes:
        if entry is None:
            shown.pop(id, None)
        else:
            assert id not in shown or shown[id].version < entry.version
            shown[id] = entry


def test_a_missing_user_name_reveals_nothing_and_one_of_is_a_condition():
    _, view = letters(a=Letter("ann"), b=Letter("bob"), c=Letter("cy"))
    assert view.select(to=None).changes(present=True).ready(5) == []
    changes = view.select(to=one_of(["ann", "cy"])).changes(present=True)
    assert [change.id for change in changes.ready(5)] == ["a", "c"]


@settings(max_examples=50)
@given(st.lists(st.tuples(st.sampled_from("abc"), st.none() | LETTERS, st.integers(0, 3)), max_size=25))
def test_each_waiting_subscriber_ends_with_the_entries_of_its_query(writes):
    """https://github.com/supabase/realtime/issues/414: an entry that stops matching is reported."""

    async def scenario():
        values, view = letters(a=Letter("ann"))
        queries = [view.select(**each) for each in QUERIES]
        mirrors = [{} for _ in queries]
        pairs = zip(queries, mirrors, strict=True)
        tasks = [asyncio.create_task(mirror(query.changes(present=True), shown)) for query, shown in pairs]
        for version, (id, letter, turns) in enumerate(writes, 2):
            values.publish(id, version, letter)
            if letter is None:
                values.remove(id)
                values.sweep()
            for _ in range(turns):
                await asyncio.sleep(0)
        await asyncio.sleep(1)
        for query, shown in zip(queries, mirrors, strict=True):
            expected = {id: entry.value for id, entry in query.page().entries.items()}
            assert {id: entry.value for id, entry in shown.items()} == expected
        values.close()
        await asyncio.gather(*tasks)
        assert not values._log.by_topic

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())


async def test_a_quiet_subscriber_has_a_current_position_and_keeps_no_removed_key():
    """https://github.com/t4db/t4/issues/185, https://github.com/constructive-io/constructive/pull/1649"""
    values, view = letters(b=Letter("bob"))
    changes = view.select(to="ann").changes()
    waiting = asyncio.ensure_future(anext(changes))
    await asyncio.sleep(1)
    values.publish("c", 1, Letter("cy"))
    values.remove("b")
    values.remove("c")
    values.sweep()
    await asyncio.sleep(1)
    assert not waiting.done()
    assert len(values._log) == 0
    assert changes.position == 3
    waiting.cancel()
    await asyncio.wait([waiting])
    assert view.select(to="ann").changes(after=changes.position).resumed


def test_a_predicate_that_raises_loses_no_other_entry():
    values, view = letters()
    changes = view.select(where=lambda letter: 1 / letter.words).changes()
    for id, words in zip("abc", (1, 0, 1), strict=True):
        values.publish(id, 1, Letter("ann", words=words))
    assert [change.id for change in changes.ready(1)] == ["a"]
    with pytest.raises(ZeroDivisionError):
        changes.ready(1)
    assert [change.id for change in changes.ready(1)] == ["c"]


async def test_a_crowd_with_predicates_gets_a_change_without_a_pause():
    values, view = letters()
    query = view.select(where=lambda letter: letter.to == "ann")
    waiting = [asyncio.ensure_future(anext(query.changes())) for _ in range(100)]
    for version, to in enumerate(("bob", "ann"), 1):
        await asyncio.sleep(0.001)
        values.publish("a", version, Letter(to))
    await asyncio.sleep(0.001)
    assert {each.result().id for each in waiting} == {"a"}


@pytest.mark.parametrize("conditions", [each for each in QUERIES if each.keys() - {"ids"}])
@pytest.mark.parametrize("is_removed", [False, True])
def test_resuming_reveals_no_id_outside_the_query(conditions, is_removed):
    values, view = letters(b=Letter("cy"))
    query = view.select(**conditions)
    position = query.changes().position
    values.publish("b", 2, None if is_removed else Letter("cy", ("blue",)))
    with pytest.raises(InvalidCursor, match="present=True"):
        query.changes(after=position)
    changes = query.changes(present=True, after=position)
    assert not changes.resumed
    assert changes.ready(5) == []


def test_a_query_resumes_across_its_own_changes_and_else_starts_again():
    values, view = letters(a=Letter("ann"), b=Letter("ann"))
    query = view.select(to="ann")
    position = query.changes().position
    values.publish("b", 2, Letter("ann", words=1))
    changes = query.changes(present=True, after=position)
    assert changes.resumed
    assert [change.id for change in changes.ready(5)] == ["b"]

    values.publish("b", 3, Letter("bob"))
    changes = query.changes(present=True, after=position)
    assert not changes.resumed
    assert [change.id for change in changes.ready(5)] == ["a"]
    assert view.changes(to="ann", after=position).ready(5) == [("b", None)]
    assert view.select(ids=["a"], to="ann").changes(after=position).resumed

    values.publish("b", 4, None)
    assert view.select(ids=["b"]).changes(after=position).ready(5) == [("b", None)]
    assert view.select().changes(after=position).ready(5) == [("b", None)]


def test_an_empty_mapping_is_no_filter():
    class Labelled(Struct, frozen=True):
        labels: dict[str, str]

    values = LwwMap(indexed=declared_indexes("Labelled", Labelled, [by_each("labels")]))
    changes = View(values).changes(labels={})
    values.publish("a", 1, Labelled({}))
    assert [change.id for change in changes.ready(5)] == ["a"]


async def test_a_long_list_of_ids_is_not_registered_for_each_wait():
    values, view = letters()
    query = view.select(ids=map(str, range(30)))
    waiting = [asyncio.ensure_future(anext(query.changes())) for _ in range(40)]
    await asyncio.sleep(1)
    assert not values._log.by_topic
    values.publish("7", 1, Letter("ann"))
    assert {change.id for change in await asyncio.gather(*waiting)} == {"7"}


@pytest.mark.thorough
async def test_a_crowd_that_subscribes_at_once_reads_the_existing_entries_in_several_turns(monkeypatch):
    """https://github.com/etcd-io/etcd/issues/22264"""
    monkeypatch.setattr("actorkit._util.pacer._STEPS_MAX", 4_096)

    def is_first(letter):
        checked.append(letter)
        return letter.words == 0

    checked = []
    _, view = letters(**{str(number): Letter("ann", words=number) for number in range(3_000)})
    crowd = [view.select(where=is_first).changes(present=True) for _ in range(100)]
    assert len(checked) < 30 * 3_000
    assert {change.id for change in await asyncio.gather(*map(anext, crowd))} == {"0"}
