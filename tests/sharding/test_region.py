"""The region: which entities are in memory, what becomes of activations that cannot go on, and stopping."""

import asyncio
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

from actorkit import PersistentActor, command
from actorkit._base.ids import shard_of
from actorkit.errors import (
    CallError,
    HandlerFailed,
    JournalUnavailable,
    OutcomeUnknown,
    Overloaded,
    RecoveryFailed,
    Unavailable,
)
from actorkit.persistence.calls import Call
from tests.persistence.actors import Account, AccountState, Put
from tests.persistence.kit import Nodes, take_over, turns
from tests.support.waiting import spin_until


class Fragile(PersistentActor[AccountState, Put], name="fragile"):
    """Its constructor fails as long as the test says so."""

    fails: ClassVar[bool] = False

    def __init__(self) -> None:
        if Fragile.fails:
            raise ValueError("the configuration is not loaded yet")

    @command
    def put(self, amount: int) -> int:
        self.emit(Put(amount))
        return self.state.balance


async def outcome(call: Any) -> Any:
    try:
        return await call
    except CallError as error:
        return error


def later(call: Any) -> asyncio.Future[Any]:
    return asyncio.ensure_future(outcome(call))


# ---------------------------------------------------------------------------------------------------- broken and dead


async def test_a_broken_entity_recovers_under_load_once_the_journal_can_be_read(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, deadline_default_s=1000)
    await system.get(Account, "other").put(1)
    account = system.get(Account, "a")
    journal.reads_fail = JournalUnavailable("cut off")
    refused = 0

    async def client() -> None:
        nonlocal refused
        while isinstance(await outcome(account.balance()), Unavailable):
            refused += 1
            journal.reads_fail = None
            assert refused < 1_000, "it stays broken"

    await asyncio.gather(*(client() for _ in range(100)))
    assert refused == 100, "those who waited when it broke, and nobody else"


async def test_those_who_wait_for_an_entity_that_cannot_be_rebuilt_cost_one_recovery(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.put(1)
    await system.stop()
    record = journal.inner._streams["account/a"].events
    journal.inner._streams["account/a"].events = [*record, record[0]]
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    calls = [later(account.put(1)) for _ in range(1_000)]
    results = await asyncio.gather(*calls)
    assert {type(result) for result in results} == {RecoveryFailed}
    assert system.counters.recovery_failures == 1
    await turns()
    assert system.region.entities == 0


async def test_a_constructor_that_fails_is_named_to_the_caller_and_tried_again_by_the_next(nodes: Nodes) -> None:
    system = await nodes.start()
    Fragile.fails = True
    try:
        before_s = asyncio.get_running_loop().time()
        calls = [later(system.get(Fragile, "a").put(1)) for _ in range(3)]
        results = await asyncio.gather(*calls)
        assert asyncio.get_running_loop().time() - before_s < 1
    finally:
        Fragile.fails = False
    for result in results:
        assert type(result) is Unavailable
        assert "constructor" in str(result)
        assert "ValueError('the configuration is not loaded yet')" in str(result)
        assert isinstance(result.__cause__, ValueError)
    assert await system.get(Fragile, "a").put(1) == 1
    await turns()
    assert system.region.entities == 1


async def test_an_activation_that_has_ended_by_itself_is_replaced(nodes: Nodes) -> None:
    system = await nodes.start()
    account = system.get(Account, "a")
    assert await account.put(1) == 1
    failing, waiting = later(account.boom()), later(account.balance())
    await turns()
    assert isinstance(await failing, HandlerFailed)
    assert waiting.done(), "it need not wait for its deadline"
    assert await waiting == 1
    assert system.region.entities == 1
    assert await account.put(1) == 2


# ------------------------------------------------------------------------------------------------------------- limits


async def test_entities_in_memory_are_bounded_at_twice_the_limit_and_the_rest_is_overloaded(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, entities_max=200, deadline_default_s=60, append_timeout_s=60)
    await system.served()
    journal.hold()
    calls = [later(system.get(Account, f"a{number}").put(1)) for number in range(500)]
    await spin_until(lambda: sum(call.done() for call in calls) == 100)
    assert system.region.entities == 400
    journal.let_go()
    results = await asyncio.gather(*calls)
    assert [result for result in results if result == 1] == [1] * 400
    overloaded = [result for result in results if isinstance(result, Overloaded)]
    assert len(overloaded) == 100
    assert {error.limit for error in overloaded} == {400}
    assert await system.get(Account, "one more").balance() == 0
    await turns()
    assert system.region.entities <= 201, "one call was enough for all that were too many to leave"


@pytest.mark.thorough
async def test_entities_leave_by_themselves_when_there_were_too_many(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, entities_max=100, passivate_after_s=1000, deadline_default_s=60)
    await system.served()
    journal.reads_gate = asyncio.Event()
    calls = [later(system.get(Account, f"a{number}").balance()) for number in range(200)]
    await turns()
    journal.reads_gate.set()
    assert await asyncio.gather(*calls) == [0] * 200
    await asyncio.sleep(101)
    assert system.region.entities == 100


async def test_entities_may_leave_as_soon_as_they_are_idle(nodes: Nodes) -> None:
    system = await nodes.start(passivate_after_s=0)
    assert await system.get(Account, "a").put(1) == 1
    await spin_until(lambda: not system.region.entities)
    assert await system.get(Account, "a").put(1) == 2


async def test_busy_entities_do_not_hide_the_idle_ones_behind_them(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, entities_max=300, deadline_default_s=1000, append_timeout_s=1000)
    journal.hold()
    busy = [later(system.get(Account, f"busy{number}").put(1)) for number in range(200)]
    await spin_until(lambda: len(Account.runs) == 200)
    for number in range(250):
        await system.get(Account, f"a{number}").balance()
    assert system.region.entities <= 301
    journal.let_go()
    assert await asyncio.gather(*busy) == [1] * 200


# -------------------------------------------------------------------------------------------------------------- order


async def test_calls_that_waited_for_their_shard_go_before_one_that_is_sent_right_afterwards(nodes: Nodes) -> None:
    system = await nodes.start(shards=4)
    account = system.get(Account, "a")
    await account.note("0")
    shard = system.region.shard_of("account/a")
    shard.raise_epoch(shard.epoch)
    calls = [account.note.begin(note) for note in ("1", "2", "3")]
    assert len(shard.waiting) == 3
    while not shard.ready:
        await asyncio.sleep(0)
    await asyncio.gather(*calls, account.note("4"))
    assert await account.notes() == ["0", "1", "2", "3", "4"]


@pytest.mark.parametrize("others", [False, True])
async def test_calls_of_other_nodes_go_on_only_where_nobody_else_has_owned_the_shard(
    nodes: Nodes, others: bool
) -> None:
    """P4, found by seed 103 of the cluster's simulation: all that were accepted go back together, or none of them."""
    journal = nodes.journal()
    system = await nodes.start(journal, shards=1)
    await system.get(Account, "a").note("0")
    region = system.region
    shard, back = region.shards[0], list[Call[Any]]()
    shard.raise_epoch(shard.epoch)
    calls: list[Any] = [system.get(Account, "a").note(f"{number + 1}") for number in range(3)]
    for call in calls:
        call.remote = SimpleNamespace(hand_back=back.append, ended=lambda call: None)
        region.begin(call)
    if others:
        await take_over(journal.inner, 0)
    await spin_until(lambda: back or calls[-1].future.done())
    assert back == (calls if others else [])
    await spin_until(lambda: shard.ready)
    assert await system.get(Account, "a").notes() == (["0"] if others else ["0", "1", "2", "3"])


@pytest.mark.thorough
async def test_calls_that_are_all_sent_again_are_looked_up_together(nodes: Nodes) -> None:
    """As when a node is lost that had a thousand commands of one entity: the store is not asked a thousand times."""
    journal = nodes.journal()
    # A snapshot may be made from the journal, and its reads would be counted too.
    system = await nodes.start(journal, snapshot_every_events=0)
    account = system.get(Account, "a")
    done, new = [f"{number}" for number in range(500)], [f"new {number}" for number in range(500)]
    for command_id in done:
        call = account.note(command_id)
        call.command_id = command_id  # type: ignore[attr-defined]
        await call
    reads, read_stream = 0, journal.read_stream

    async def counted(stream: str, **how: Any) -> Any:
        nonlocal reads
        reads += 1
        return await read_stream(stream, **how)

    journal.read_stream = counted  # type: ignore[method-assign]
    calls: list[Any] = []
    for command_id in (id for pair in zip(done, new, strict=True) for id in pair):
        call = account.note(command_id)
        call.command_id, call.attempt = command_id, 2  # type: ignore[attr-defined]
        calls.append(system.region.begin(call))  # type: ignore[arg-type]
    await asyncio.gather(*calls)
    assert await account.notes() == [*done, *new]
    assert reads <= 2


# ----------------------------------------------------------------------------------------------------------- stopping


async def test_a_call_in_progress_ends_while_its_node_stops_and_no_other_begins(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, drain_timeout_s=10, append_timeout_s=10)
    journal.hold()
    account = system.get(Account, "a")
    call = later(account.put(1))
    await spin_until(lambda: journal.held)
    stop = asyncio.create_task(system.stop())
    await asyncio.sleep(0.1)
    assert isinstance(await outcome(account.put(100)), Unavailable)
    journal.let_go()
    assert await call == 1
    await stop
    assert Account.runs == ["put 1"]


async def test_a_call_that_waits_for_a_shard_of_its_own_node_does_not_hold_up_the_stop(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, shards=1, drain_timeout_s=10)
    await system.served()
    journal.leases_fail = JournalUnavailable("cut off")
    system.region.shards[0].raise_epoch(1)
    call = system.get(Account, "a").put.begin(1)
    begun_s = asyncio.get_running_loop().time()
    await system.stop()
    assert "is stopping" in str(call.exception())
    assert asyncio.get_running_loop().time() - begun_s < 1


async def test_what_has_no_answer_when_the_drain_is_over_ends_with_what_is_known(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, drain_timeout_s=1, append_timeout_s=60)
    await system.get(Account, "a").put(1)
    journal.hold()
    call = later(system.get(Account, "a").put.options(deadline_s=60)(1))
    await spin_until(lambda: journal.held == 2)
    begun_s = asyncio.get_running_loop().time()
    stop = asyncio.create_task(system.stop())
    assert isinstance(await call, OutcomeUnknown)
    assert asyncio.get_running_loop().time() - begun_s < 1.2
    journal.let_go()
    await stop


async def test_the_cache_of_shards_is_bounded_and_each_call_reaches_its_own(nodes: Nodes, monkeypatch) -> None:
    monkeypatch.setattr("actorkit.sharding.region._CACHED_SHARDS_MAX", 3)
    journal = nodes.journal()
    system = await nodes.start(journal, shards=4)
    await spin_until(lambda: len(system.region.served_shards) == 4)
    for shard in system.region.shards:
        # Until it is acquired again, its calls are routed as those to another node are.
        shard.raise_epoch(shard.epoch)
    calls = [system.get(Account, f"a{number // 2 % 5}").put.begin(1) for number in range(20)]
    assert 0 < len(system.region._cached_shards) <= 3
    assert await asyncio.gather(*calls) == [1, 2] * 5 + [3, 4] * 5
    for number in range(5):
        records = await journal.inner.read_stream(f"account/a{number}", after=0, limit=9)
        assert [record.shard for record in records] == [shard_of(f"account/a{number}", 4)] * 4
