"""What a ``writes()`` block records, and what its token holds."""

import asyncio
import gc
import re
import weakref
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import actorkit
from actorkit import OutcomeUnknown, Rejected, Run, View, command, query, step, workflow
from actorkit._base.ids import PersistenceId, shard_of
from actorkit._base.write_tokens import ENTITIES_MAX, JOINED_MAX, TOKEN_MAX_CHARS, Scope, current_block, token_of
from actorkit.errors import ConfigurationError, InvalidToken
from actorkit.problems import Problem
from actorkit.readmodel.reading.lww_map import LwwMap
from tests.readmodel.shop import Item
from tests.support.waiting import until

SHARDS = 256
IDS = [f"i{number}" for number in range(100)]
BLOCKS_SEEN = []


class Shelf(Item, name="shelf"):
    @command
    def refuse(self) -> None:
        raise Rejected("No.")

    @command
    def look_around(self) -> None:
        BLOCKS_SEEN.append(current_block.get())

    @query
    def count(self) -> int:
        return self.state.units


@step
async def look_around() -> None:
    BLOCKS_SEEN.append(current_block.get())


@workflow
async def restock(run: Run, id: str) -> int:
    await look_around()
    return await run.get(Shelf, id).stock(1)


def covered(token, type="shelf"):
    scope = Scope(token, [type], SHARDS)
    return {id for id in IDS if scope.covers(f"{type}/{id}")}


def in_doubt(token):
    return Scope(token, ["shelf"], SHARDS).shards_in_doubt


async def test_a_block_records_commands_transactions_and_their_tasks_but_no_queries(actor_system):
    system = await actor_system(Shelf)
    shelves = [system.get(Shelf, id) for id in IDS]
    made_before = shelves[0].stock(1)
    with actorkit.writes() as written:
        await made_before
        await asyncio.gather(shelves[1].stock(1), shelves[2].stock.options(idempotency_key="k")(1))
        await asyncio.create_task(shelves[3].discard())
        await shelves[4].stock.begin(1)
        await actorkit.atomically(*(shelf.stock(1) for shelf in shelves[5:10]))
        with pytest.raises(Rejected):
            await shelves[10].refuse()
        await shelves[11].count()
        await actorkit.atomically(shelves[12].count(), shelves[13].count())
    await shelves[14].stock(1)
    assert covered(written.token) == set(IDS[:11])
    assert covered(written.token, "item") == set()
    assert in_doubt(written.token) == []


async def test_an_outer_block_includes_an_inner_one_and_concurrent_blocks_stay_apart(actor_system):
    system = await actor_system(Shelf)

    async def write(id):
        with actorkit.writes() as inner:
            await system.get(Shelf, id).stock(1)
        return inner.token

    with actorkit.writes() as outer:
        first, second = await asyncio.gather(write("i1"), write("i2"))
        await system.get(Shelf, "i3").stock(1)
    assert covered(first) == {"i1"}
    assert covered(second) == {"i2"}
    assert covered(outer.token) == {"i1", "i2", "i3"}


async def test_tokens_are_continued_and_merged(actor_system):
    system = await actor_system(Shelf)
    token = ""
    for id in ("i1", "i2", "i1"):
        with actorkit.writes(token) as written:
            await system.get(Shelf, id).stock(1)
        token = written.token
    assert covered(token) == {"i1", "i2"}
    assert covered(actorkit.writes(token, token_of(PersistenceId("shelf", "i7"))).token) == {"i1", "i2", "i7"}
    assert actorkit.writes(token, token).token == token


async def test_a_call_without_a_definite_end_is_in_doubt(simulated_cluster):
    cluster = await simulated_cluster(Shelf)
    shelf, shard = cluster.get(Shelf, "i1"), shard_of("shelf/i1", SHARDS)
    with actorkit.writes() as open:
        reply = shelf.stock.begin(1)
        assert in_doubt(open.token) == [shard]
        await reply
    assert in_doubt(open.token) == []
    with actorkit.writes() as cancelled, suppress(TimeoutError):
        async with asyncio.timeout(0):
            await shelf.stock(1)
    assert in_doubt(cancelled.token) == [shard]
    cluster.begin("store_freeze")
    with actorkit.writes() as unknown, pytest.raises(OutcomeUnknown):
        await shelf.stock.options(deadline_s=0.5)(1)
    assert in_doubt(unknown.token) == [shard]


@pytest.mark.parametrize("use", [lambda run: run("i1"), lambda run: run.start("i1"), lambda run: run.result()])
async def test_a_call_of_a_run_covers_all_entities(actor_system, use):
    system = await actor_system(Shelf)
    run = system.get(restock, "r")
    await run.start("i1")
    with actorkit.writes() as written:
        await use(run)
    assert covered(written.token) == set(IDS)


async def test_handlers_steps_and_background_tasks_do_not_inherit_the_block(actor_system):
    system = await actor_system(Shelf)
    BLOCKS_SEEN.clear()
    with actorkit.writes():
        await system.get(Shelf, "inactive").look_around()
        await system.get(Shelf, "inactive").look_around()
        await system.get(restock, "r")("i1")
    assert BLOCKS_SEEN == [None, None, None]


async def test_a_task_that_outlives_its_block_neither_adds_to_it_nor_keeps_it(actor_system):
    system = await actor_system(Shelf)
    may_write = asyncio.Event()

    async def write_later():
        await may_write.wait()
        await system.get(Shelf, "i1").stock(1)
        await asyncio.Event().wait()

    with actorkit.writes() as written:
        task = asyncio.create_task(write_later())
    may_write.set()
    await until(lambda: system.view(Shelf.units).get("i1"))
    assert covered(written.token) == set()
    record = weakref.ref(written._record)
    del written
    gc.collect()
    assert record() is None
    task.cancel()


async def test_a_token_is_small_hides_ids_and_covers_the_whole_type_beyond_its_bound(actor_system):
    system = await actor_system(Shelf)
    ids = [f"{number:03}" + "\N{SNOWMAN}" * 253 for number in range(ENTITIES_MAX)]
    with actorkit.writes() as written:
        await asyncio.gather(*(system.get(Shelf, id).stock(1) for id in ids))
        full = written.token
        await asyncio.gather(*(system.get(Shelf, f"more-{number}").stock(1) for number in range(200)))
    assert len(full) <= TOKEN_MAX_CHARS
    assert re.fullmatch(r"[\w-]+", full, re.ASCII)
    assert covered(full) == set()
    assert len(written._record._ended) == ENTITIES_MAX + 1
    assert covered(written.token) == set(IDS)
    assert covered(written.token, "item") == set()


@settings(max_examples=20)
@given(st.lists(st.builds(PersistenceId, st.text("abc", min_size=1, max_size=5), st.text(min_size=1)), max_size=150))
def test_a_merged_token_covers_each_of_its_parts(pids):
    token = actorkit.writes(*map(token_of, pids)).token
    assert len(token) <= TOKEN_MAX_CHARS
    for pid in pids:
        scope = Scope(token, [pid.type], 7)
        assert scope.covers(str(pid))
        assert shard_of(str(pid), 7) in scope.shards


def test_a_token_of_very_many_types_covers_everything():
    token = actorkit.writes(*(token_of(PersistenceId(f"t{number}", "a")) for number in range(100))).token
    assert covered(token) == set(IDS)


def test_the_format_of_a_token_is_stable():
    """A browser keeps its token through a deploy."""
    assert token_of(PersistenceId("shelf", "i1")) == "AQEs34eLshHoUQ8An2E3bg"


async def test_a_damaged_token_is_refused(actor_system):
    system = await actor_system(Shelf)
    token, view = token_of(PersistenceId("shelf", "i1")), system.view(Shelf.units)
    changed = [token[:at] + ("B" if token[at] == "A" else "A") + token[at + 1 :] for at in range(len(token))]
    shortened = [token[:at] for at in range(1, len(token))]
    for damaged in [*changed, *shortened, token + "A", token + "=", f" {token}", "\N{SNOWMAN}", "A" * 1_000_000]:
        with pytest.raises(InvalidToken) as raised:
            await view.caught_up(damaged, deadline_s=1)
        with pytest.raises(InvalidToken):
            actorkit.writes(damaged)
    assert Problem.of(raised.value).status == 400
    with pytest.raises(TypeError, match=r"written\.token"):
        await view.caught_up(actorkit.writes(), deadline_s=1)


def test_joined_tokens_are_merged_checked_and_bounded():
    tokens = [token_of(PersistenceId("shelf", f"i{number}")) for number in range(JOINED_MAX)]
    joined = ",".join(tokens)
    assert actorkit.writes(joined).token == actorkit.writes(*tokens).token
    assert actorkit.writes(f",{tokens[0]} , ").token == tokens[0]
    assert Scope(actorkit.writes("*").token, ["shelf"], 4).shards == [0, 1, 2, 3]
    with pytest.raises(InvalidToken, match="damaged"):
        actorkit.writes(joined[:-1])
    with pytest.raises(InvalidToken, match=str(JOINED_MAX)):
        actorkit.writes(f"{joined},{tokens[0]}")


async def test_a_token_activates_no_entity(actor_system):
    system = await actor_system(Shelf)
    await system.served()
    before = system.region.entities
    await system.view(Shelf.units).caught_up(token_of(PersistenceId("shelf", "invented")))
    assert system.region.entities == before


async def test_a_view_of_something_other_than_entities_refuses_tokens():
    with pytest.raises(ConfigurationError, match="online"):
        await View(LwwMap(), "online").caught_up(actorkit.writes().token, deadline_s=1)
