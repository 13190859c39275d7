"""``View.caught_up`` on a simulated cluster. A read after it must never miss a write of the token."""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import count
from random import Random

import pytest

import actorkit
from actorkit import CallError, OutcomeUnknown, Overloaded, Run, SystemSettings, command, published, workflow
from actorkit._base.ids import PersistenceId, shard_of
from actorkit._base.write_tokens import Scope, token_of
from actorkit.errors import JournalUnavailable, Unavailable
from actorkit.readmodel.read_model import ReadModel
from actorkit.readmodel.replication.catalog import Catalog
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.testing import SimulatedClusters
from tests.partitions.lost_writes import lose_writes
from tests.readmodel import shop
from tests.readmodel.shop import IDS, Item, ItemInWords, ItemWithDouble, every, now, on, running, settled, start, stop
from tests.support.tiers import slow_after
from tests.support.tuning import tuned

SLOW_FLUSH = SystemSettings(readmodel=ReadModelSettings(flush_s=0.2))
"""A read that does not wait is then certainly stale."""


class Crate(Item, name="crate"):
    @command
    def touch(self) -> None:
        pass

    @published
    def few(self) -> int | None:
        return self.state.units if self.state.units < 3 else None


@workflow
async def fill_crates(run: Run, ids: list[str]) -> None:
    for id in ids:
        await run.get(Crate, id).stock(1)


async def read(node, token, published=Item.units, deadline_s=30, *, is_partial=False):
    async def work():
        view = node.system.view(published)
        await view.caught_up(token, deadline_s=deadline_s)
        if is_partial:
            view = view.partial()
        return {id: entry.value for id, entry in view.items().items()}

    return await on(node, work())


async def read_everywhere(cluster, token, published=Item.units):
    first, *others = await asyncio.gather(*(read(node, token, published) for node in running(cluster)))
    assert all(other == first for other in others)
    return first


def owner_of(cluster, stream):
    return next(node for node in running(cluster) if node.system.region.shard_of(stream).direct)


def other_than(cluster, node):
    return next(each for each in running(cluster) if each is not node)


async def stock(cluster, ids, cls=Item):
    with actorkit.writes() as written:
        await asyncio.gather(*(cluster.get(cls, id).stock(1) for id in ids))
    return written.token


@pytest.mark.parametrize("partitions", [1, 2])
async def test_every_node_shows_each_kind_of_write(simulated_cluster, partitions):
    cluster = await simulated_cluster(Crate, Item, nodes=3, settings=SLOW_FLUSH, partitions=partitions)
    await settled(cluster)
    crates = [cluster.get(Crate, id) for id in "abcde"]
    many = [f"m{number}" for number in range(70)]
    keyed = crates[0].stock.options(idempotency_key="k")

    def together():
        return cluster.atomically(*(crate.stock(1) for crate in crates), idempotency_key="t")

    for write, expected in [
        (lambda: crates[0].touch(), {}),
        (lambda: keyed(1), {"a": 1}),
        (lambda: keyed(1), {"a": 1}),
        (together, {"a": 2, "b": 1, "c": 1, "d": 1, "e": 1}),
        (together, {"a": 2, "b": 1, "c": 1, "d": 1, "e": 1}),
        (lambda: crates[0].stock(1), {"b": 1, "c": 1, "d": 1, "e": 1}),
        (lambda: crates[0].stock(1), {"b": 1, "c": 1, "d": 1, "e": 1}),
        (lambda: crates[1].discard(), {"c": 1, "d": 1, "e": 1}),
        (lambda: cluster.get(fill_crates, "r")(["c", "d"]), {"c": 2, "d": 2, "e": 1}),
        (lambda: stock(cluster, many, Crate), {"c": 2, "d": 2, "e": 1} | dict.fromkeys(many, 1)),
    ]:
        with actorkit.writes() as written:
            await cluster.get(Item, "of-another-type").stock(1)
            await write()
        assert await read_everywhere(cluster, written.token, Crate.few) == expected


async def test_without_a_token_it_waits_for_all_writes(simulated_cluster):
    cluster = await simulated_cluster(Item, nodes=3, settings=SLOW_FLUSH)
    await settled(cluster)
    for units in (1, 2):
        await stock(cluster, IDS)
        assert await read_everywhere(cluster, None) == dict.fromkeys(IDS, units)


async def test_the_tokens_of_overlapping_writes_can_be_joined_or_replaced_by_a_star(simulated_cluster):
    cluster = await simulated_cluster(Item, nodes=3, settings=SLOW_FLUSH)
    await settled(cluster)
    for units, combine in enumerate([",".join, ", ".join, lambda tokens: "*"], start=1):
        tokens = await asyncio.gather(*(stock(cluster, [id]) for id in IDS))
        assert await read_everywhere(cluster, combine(tokens)) == dict.fromkeys(IDS, units)


async def test_a_lost_owner_delays_only_the_tokens_of_its_shards(simulated_cluster):
    cluster = await simulated_cluster(Item, Crate, nodes=3)
    await settled(cluster)
    lost = owner_of(cluster, "item/i0")
    reader = other_than(cluster, lost)
    elsewhere = next(id for id in IDS if owner_of(cluster, f"item/{id}") not in (lost, reader))
    crate = next(id for id in IDS if owner_of(cluster, f"crate/{id}") is lost)
    token = await stock(cluster, ["i0"])
    unaffected = [await stock(cluster, [elsewhere]), await stock(cluster, [crate], Crate), actorkit.writes().token, ""]
    cluster.begin("pause", lost.name)
    for each in unaffected:
        await read(reader, each, deadline_s=0.2)
    with pytest.raises(TimeoutError, match=rf"item\.units.*shard {shard_of('item/i0', 8)}"):
        await read(reader, token, deadline_s=0.2)
    assert (await read(reader, token))["i0"] == 1


async def test_too_many_readers_are_refused_and_leave_nothing_behind(simulated_cluster):
    settings = SystemSettings(readmodel=ReadModelSettings(waiting_max=3))
    cluster = await simulated_cluster(Item, nodes=2, settings=settings)
    await settled(cluster)
    token, owner = await stock(cluster, ["i0"]), owner_of(cluster, "item/i0")
    reader = other_than(cluster, owner)
    cluster.begin("pause", owner.name)
    reads = [read(reader, token, deadline_s=0.1) for _ in range(5)]
    assert Counter(map(type, await asyncio.gather(*reads, return_exceptions=True))) == {TimeoutError: 3, Overloaded: 2}
    freshness = reader.system.read_model.replicator.freshness
    await every(lambda: freshness._timer is None)
    assert not freshness._awaited


@pytest.mark.parametrize("partition", [0, 1])
async def test_a_token_outlives_the_loss_of_its_commits(simulated_cluster, partition):
    cluster = await simulated_cluster(Item, nodes=3, partitions=2, settings=SLOW_FLUSH)
    cluster.allow_errors("partition.unavailable")
    await settled(cluster)
    ids = [id for id in IDS if shard_of(f"item/{id}", 2) == partition][:4]
    await stock(cluster, ids[:2])
    server = cluster.world.stores[partition]
    length = server.disk.length
    for _ in range(3):
        lost = await stock(cluster, ids)
    assert await read_everywhere(cluster, lost) == dict.fromkeys(ids, 3) | dict.fromkeys(ids[:2], 4)
    lose_writes(server, length)
    with actorkit.writes(lost) as written:
        # The views hold a higher version of this entity, with another value.
        version = await cluster.surely(lambda: cluster.get(Item, ids[0]).stock.options(idempotency_key="k")(10))
    assert version == 2
    for shown in await asyncio.gather(*(read(node, written.token) for node in running(cluster))):
        assert shown[ids[0]] == 11


def silence_appends(node):
    """The node's appends are committed, but it gets no answer from the database until the returned event is set."""
    store, answered = node.system.store, asyncio.Event()
    append = store.append

    async def append_silently(appends):
        results = await append(appends)
        await every(answered.is_set)
        return results

    store.append = append_silently
    return answered


async def unknown_outcome_is_shown(clusters):
    cluster = await clusters(Item, nodes=2)
    await settled(cluster)
    await stock(cluster, ["i0"])
    answered = silence_appends(owner_of(cluster, "item/i0"))
    with actorkit.writes() as written, pytest.raises(OutcomeUnknown):
        await cluster.get(Item, "i0").stock.options(deadline_s=0.5)(1)
    asyncio.get_running_loop().call_later(0.5, answered.set)
    return await read_everywhere(cluster, written.token) == {"i0": 2}


async def test_a_write_with_an_unknown_outcome_is_shown_if_it_is_committed(simulated_cluster):
    assert await unknown_outcome_is_shown(simulated_cluster)


def test_that_write_is_missed_if_only_its_owner_is_asked(monkeypatch):
    monkeypatch.setattr(ReadModel, "_read_to_the_end", lambda self, scope: asyncio.sleep(0))
    clusters = SimulatedClusters(1)
    assert not clusters.run(unknown_outcome_is_shown(clusters))


@pytest.mark.parametrize(
    ("program", "view", "value"), [(ItemWithDouble, "double", 4), (ItemInWords, "units", "2 units")]
)
async def test_a_view_that_the_owner_lacks_catches_up(simulated_cluster, program, view, value):
    cluster = await shop.stocked(simulated_cluster, 2)
    await stop(cluster, "node-2")
    new = await start(cluster, "node-2", program)
    await settled(cluster)
    token = await stock(cluster, IDS)
    assert await read(new, token, getattr(program, view)) == dict.fromkeys(IDS, value)
    assert await read(cluster.node("node-1"), token) == dict.fromkeys(IDS, 2)


async def test_a_value_that_cannot_be_computed_is_an_error_for_its_own_token_only(simulated_cluster, monkeypatch):
    cluster = await shop.stocked(simulated_cluster, 1)
    cluster.allow_errors("readmodel.stream_skipped")
    await stop(cluster, "node-1")
    monkeypatch.setattr(shop, "UNLUCKY", {"i1"})
    node = await start(cluster, "node-1")
    assert (await read(node, token_of(PersistenceId("item", "i2")), is_partial=True))["i2"] == 1
    with pytest.raises(TimeoutError, match="stream_skipped"):
        await read(node, token_of(PersistenceId("item", "i1")), deadline_s=1)
    many = [f"m{number}" for number in range(70)]
    token = await stock(cluster, many)
    assert (await read(node, token, deadline_s=1, is_partial=True)).items() >= dict.fromkeys(many, 1).items()
    assert "item/i1" in node.system.view(Item.units).incomplete


async def reads_under_faults(clusters, *, swarm_s=0.0, partitions=1):
    """Write, and read at once on a random node, while nodes are killed and hand their shards off."""
    cluster = await clusters(Item, nodes=3, swarm_s=swarm_s, partitions=partitions)
    rng, reads, ends_s = Random(clusters.seed), Counter(), now() + (swarm_s or 6)

    def is_done():
        return now() > ends_s and reads.total() >= 50

    async def write_and_read(user):
        ids = [f"u{user}-{number}" for number in range(5)]
        for number in count():
            if is_done():
                return
            chosen = rng.sample(ids, rng.choice([1, 1, 2, 5]))
            calls = [cluster.get(Item, id).stock(1) for id in chosen]
            with suppress(CallError):
                with actorkit.writes() as written:
                    if len(calls) == 1:
                        versions = [await calls[0]]
                    else:
                        versions = await cluster.atomically(*calls, idempotency_key=f"{user}-{number}")
                if nodes := running(cluster):
                    await read_on(rng.choice(nodes), written.token, dict(zip(chosen, versions, strict=True)))
            await asyncio.sleep(0.05)

    async def read_on(node, token, versions):
        view, process = node.system.view(Item.units), node.process

        async def work():
            with suppress(TimeoutError, JournalUnavailable, Unavailable):
                await view.caught_up(token, deadline_s=2)
                shown = view.partial().items()
                is_fresh = all(id in shown and shown[id].version >= version for id, version in versions.items())
                reads["fresh" if is_fresh else "stale"] += 1

        task = node._loop.start_in(process, work(), name="test")
        await every(lambda: task.done() or not node.up or node.process is not process, 0.01)

    async def disturb():
        while not swarm_s and not is_done():
            await asyncio.sleep(rng.uniform(0.2, 1))
            node = rng.choice(running(cluster))
            if rng.random() < 0.5:
                cluster.crash(node.name)
            else:
                await stop(cluster, node.name)
            await asyncio.sleep(rng.uniform(0, 1))
            await start(cluster, node.name)

    await asyncio.gather(disturb(), *map(write_and_read, range(3)))
    return reads


@pytest.mark.thorough
@pytest.mark.verifies("P6")
@pytest.mark.heavy_cases("1", "2")
@pytest.mark.parametrize("seed", slow_after(1, range(30), long_after=3))
def test_no_read_is_stale_under_kills_and_hand_offs(seed):
    clusters = SimulatedClusters(seed)
    reads = clusters.run(reads_under_faults(clusters, partitions=1 + seed % 2))
    assert reads["stale"] == 0


@pytest.mark.parametrize("seed", slow_after(0, range(40), long_after=2))
def test_no_read_is_stale_under_a_swarm_of_faults(seed):
    clusters = SimulatedClusters(seed)
    reads = clusters.run(reads_under_faults(clusters, swarm_s=15))
    assert reads["stale"] == 0


@pytest.mark.slow
@pytest.mark.mutation
def test_the_simulation_catches_a_reader_that_trusts_a_recent_digest(monkeypatch):
    sure_s = Catalog.sure_s
    monkeypatch.setattr(Catalog, "sure_s", lambda self, shard: sure_s(self, shard) + 0.25)
    clusters = SimulatedClusters(0)
    assert clusters.run(reads_under_faults(clusters))["stale"] > 0


async def stall_share(cluster, before):
    """Return ids for a transaction, and the event for which the share of "c" waits. ``before`` begin earlier ids."""
    slow = owner_of(cluster, "item/c")

    def elsewhere(prefix):
        return next(prefix + id for id in IDS if owner_of(cluster, f"item/{prefix}{id}") is not slow)

    ids = [*map(elsewhere, before), "c", elsewhere("d")]
    await cluster.atomically(*(cluster.get(Item, id).stock(1) for id in ids))
    store, may_store = slow.system.store, asyncio.Event()
    append = store.append

    async def append_late(appends):
        if any(each.fulfils for each in appends):
            await every(may_store.is_set)
        return await append(appends)

    store.append = append_late
    return ids, may_store


async def test_a_transaction_that_returns_before_one_entity_has_stored_its_part_is_shown(simulated_cluster):
    cluster = await simulated_cluster(Item, nodes=3)
    await settled(cluster)
    ids, may_store = await stall_share(cluster, ["a", "b"])
    with actorkit.writes() as written:
        await cluster.atomically(*(cluster.get(Item, id).stock(1) for id in ids), deadline_s=3)
    assert shop.shown(owner_of(cluster, "item/c"))["c"] == 1
    asyncio.get_running_loop().call_later(0.5, may_store.set)
    assert await read_everywhere(cluster, written.token) == dict.fromkeys(ids, 2)


@workflow
async def fill_together(run: Run, ids: list[str]) -> None:
    await run.atomically(*(run.get(Item, id).stock(1) for id in ids), deadline_s=3)


@pytest.mark.thorough
@pytest.mark.parametrize("before", [["a", "b"], ["a"]], ids=["unconfirmed", "repeated"])
async def test_the_transaction_of_a_run_is_shown_although_one_entity_stalls(simulated_cluster, before):
    cluster = await simulated_cluster(Item, nodes=3)
    await settled(cluster)
    ids, may_store = await stall_share(cluster, before)
    with actorkit.writes() as written:
        asyncio.get_running_loop().call_later(8, may_store.set)
        await asyncio.wait_for(cluster.get(fill_together, "r")(ids), 60)
    assert await read_everywhere(cluster, written.token) == dict.fromkeys(ids, 2)
    counters = [node.system.region.services.counters for node in running(cluster)]
    assert sum(each.transactions_aborted for each in counters) == 0
    assert sum(each.transactions_unknown for each in counters) > 0
    assert sum(each.transactions for each in counters) == 2


@pytest.mark.thorough
async def test_a_run_that_waits_for_one_entity_ends_although_the_others_are_deleted_meanwhile(simulated_cluster):
    cluster = await simulated_cluster(Item, nodes=3)
    await settled(cluster)
    ids, may_store = await stall_share(cluster, ["a", "b"])
    run = cluster.get(fill_together, "r")
    await run.start(ids)
    await asyncio.sleep(30)
    assert "has not confirmed its part" in (await run.status()).error
    for id in ids:
        if id != "c":
            await cluster.get(Item, id).discard()
    may_store.set()
    with actorkit.writes() as written:
        await asyncio.wait_for(run.result(), 120)
    assert await read_everywhere(cluster, written.token) == {"c": 2}


async def test_a_session_reads_the_journal_only_until_its_doubtful_write_is_repeated(simulated_cluster):
    cluster = await simulated_cluster(Item, nodes=2)
    await settled(cluster)
    node = running(cluster)[0]

    async def write(token, ids, deadline_s=30):
        with actorkit.writes(token) as written, suppress(OutcomeUnknown):
            for id in ids:
                await node.system.get(Item, id).stock.options(idempotency_key="k", deadline_s=deadline_s)(1)
        return written.token

    def in_doubt(token):
        return Scope(token, ["item"], 8).shards_in_doubt

    await stock(cluster, ["i0"])
    answered = silence_appends(owner_of(cluster, "item/i0"))
    token = await on(node, write("", ["i0"], deadline_s=0.5))
    answered.set()
    for number in range(3):
        token = await on(node, write(token, [f"m{number}-{each}" for each in range(30)]))
        assert in_doubt(token) == [shard_of("item/i0", 8)]
    token = await on(node, write(token, ["i0"]))
    assert in_doubt(token) == []
    shown = await read_everywhere(cluster, token)
    assert shown["i0"] == 2
    assert len(shown) == 91


async def test_tokens_in_doubt_use_one_connection_and_do_not_wait_for_a_recorded_position(simulated_cluster):
    settings = SystemSettings(readmodel=tuned(ReadModelSettings, position_s=1_000))
    cluster = await simulated_cluster(Item, nodes=2, settings=settings)
    await settled(cluster)
    await stock(cluster, ["i0"])
    owner = owner_of(cluster, "item/i0")
    reader, answered = other_than(cluster, owner), silence_appends(owner)
    with actorkit.writes() as written, pytest.raises(OutcomeUnknown):
        await cluster.get(Item, "i0").stock.options(deadline_s=0.5)(1)
    store, reading, concurrent = reader.system.store, Counter(), []
    read_logs = store.read_logs

    async def read_counted(ranges):
        reading["now"] += 1
        concurrent.append(reading["now"])
        found = await read_logs(ranges)
        reading["now"] -= 1
        return found

    store.read_logs = read_counted
    asyncio.get_running_loop().call_later(0.5, answered.set)
    assert await asyncio.gather(*(read(reader, written.token, deadline_s=2) for _ in range(10))) == [{"i0": 2}] * 10
    assert max(concurrent) == 1
