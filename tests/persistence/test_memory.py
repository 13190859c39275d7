"""Promise P9: an entity that leaves memory is freed at once, by counting references alone, however it leaves."""

import asyncio
import gc
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest

from actorkit import PersistentActor, command, query
from actorkit.errors import CallError, HandlerFailed, JournalCorrupt, Overloaded
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.calls import Call
from actorkit.persistence.handling.entity import Entity
from tests.persistence.actors import Account, AccountState, Noted, Put
from tests.persistence.interleaving import pause, two
from tests.persistence.kit import Nodes, lost_in_doubt, outcome, start, stored_without_answer, turns
from tests.support.waiting import spin_until

pytestmark = pytest.mark.thorough


@pytest.fixture(autouse=True)
def _nobody_collects() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def activations(system: Any) -> dict[str, int]:
    """How many activations of each account there are, in memory or left behind, each with its actor and its state."""
    services = system.region.services
    found = [each for each in gc.get_objects() if isinstance(each, Entity | Account)]
    entities = [each.pid.id for each in found if isinstance(each, Entity) and each.services is services]
    actors = [each.entity_id for each in found if isinstance(each, Account) and _services(each) is services]
    assert Counter(actors) <= Counter(entities)
    return Counter(entities)


def _services(account: Account) -> Any:
    entity: Any = account._entity
    return entity.services


async def use(account: Any) -> None:
    """In most ways that there are."""
    await account.put(10)
    await account.put.options(idempotency_key="k")(5)
    await account.put.options(idempotency_key="k")(5)
    await account.balance()
    await outcome(account.take(100))


@pytest.mark.parametrize("how", ["awaited", "in a task", "begun"])
async def test_a_call_is_freed_when_it_has_ended_however_it_ends(nodes: Nodes, how: str) -> None:
    system = await nodes.start()
    account = system.get(Account, "a")
    calls = {
        "put": lambda: account.put(1),
        "balance": lambda: account.balance(),
        "take": lambda: account.take(100),
        "boom": lambda: account.boom(),
    }
    for name, make in calls.items():
        for _ in range(3):
            with suppress(CallError):
                if how == "awaited":
                    await make()
                elif how == "in a task":
                    await asyncio.ensure_future(make())
                else:
                    await system.region.begin(make())
        await turns()
        calls_left = [each for each in gc.get_objects() if isinstance(each, Call) and each.target is system.region]
        assert calls_left == [], name


async def test_an_idle_entity_is_freed(nodes: Nodes) -> None:
    system = await nodes.start(passivate_after_s=10.0)
    await use(system.get(Account, "a"))
    assert activations(system) == {"a": 1}
    await asyncio.sleep(15)
    assert system.region.entities == 0
    assert activations(system) == {}


async def test_of_too_many_entities_those_that_leave_are_freed(nodes: Nodes) -> None:
    system = await nodes.start(entities_max=3)
    for number in range(10):
        await use(system.get(Account, f"a{number}"))
    assert activations(system) == {"a7": 1, "a8": 1, "a9": 1}


@pytest.mark.parametrize("busy", [False, True])
async def test_an_entity_whose_shard_is_lost_is_freed(nodes: Nodes, busy: bool) -> None:
    first, second, journal = await two(nodes, deadline_default_s=3)
    account = first.get(Account, "a")
    await use(account)
    calls: list[Any] = []
    if busy:
        journal.hold()
        calls = [start(outcome(call)) for call in (account.put(1), account.balance(), account.boom(), account.put(1))]
        calls.append(start(outcome(account.put.options(idempotency_key="another")(1))))
        await turns()
    await pause(nodes, first)
    await second.get(Account, "a").balance()
    journal.let_go()
    await spin_until(lambda: first.region.entities == 0)
    await asyncio.gather(*calls)
    calls.clear()
    await asyncio.sleep(5)
    assert activations(first) == {}
    assert activations(second) == {"a": 1}


async def failed(account: Any, journal: Any) -> None:
    """Caught and dropped, as callers do."""
    await outcome(account.boom())


async def failed_behind_others(account: Any, journal: Any) -> None:
    """A keyed call waits for what is at the gate, to be looked up, when the activation ends."""
    await outcome(account.boom())
    journal.hold()
    keyed = account.put.options(idempotency_key="other")
    calls = [start(outcome(call)) for call in (account.put(1), keyed(1), account.boom(), account.balance())]
    await turns()
    journal.script.append(lost_in_doubt)
    journal.let_go()
    await asyncio.gather(*calls)


async def refused_after_emit(account: Any, journal: Any) -> None:
    await outcome(account.put_then_reject(1))
    await outcome(account.put_then_reject.options(idempotency_key="refused")(1))


async def lost(account: Any, journal: Any) -> None:
    journal.script.extend([lost_in_doubt, stored_without_answer])
    await asyncio.gather(account.put(1), account.balance())
    await account.put(1)


@pytest.mark.parametrize("how", [failed, failed_behind_others, refused_after_emit, lost])
async def test_an_activation_that_has_ended_is_freed_when_its_successor_is_open(
    nodes: Nodes, how: Callable[[Any, Any], Awaitable[None]]
) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, deadline_default_s=20)
    account = system.get(Account, "a")
    await use(account)
    await how(account, journal)
    await account.balance()
    await turns()
    assert activations(system) == {"a": 1}


@pytest.mark.parametrize("when", ["when it comes into memory", "when it is to be settled"])
async def test_an_entity_that_cannot_be_recovered_is_freed(nodes: Nodes, when: str) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    if when == "when it is to be settled":
        await use(account)
        journal.script.append(lost_in_doubt)
    journal.reads_fail = JournalCorrupt("a gap")
    assert isinstance(await outcome(account.put(1)), Exception)
    await turns()
    assert system.region.entities == 0
    assert activations(system) == {}


async def test_an_entity_that_was_sent_what_it_cannot_handle_is_freed(nodes: Nodes) -> None:
    class EarlierAccount(PersistentActor[AccountState, Noted], name="account"):
        @command
        def gone(self) -> None: ...

    class Mistaken(PersistentActor[AccountState, Noted], name="memory.mistaken"):
        @command
        def mistake(self) -> None:
            self.send(self.get(EarlierAccount, "a").gone())

    system = await nodes.start(passivate_after_s=10.0)
    await system.get(Account, "a").balance()
    await system.get(Mistaken, "m").mistake()
    await asyncio.sleep(1)
    assert system.relay.failed == 1
    system.relay.close()
    await asyncio.sleep(15)
    assert activations(system) == {}


@pytest.mark.parametrize("busy", [False, True])
async def test_entities_of_a_system_that_has_stopped_are_freed(nodes: Nodes, busy: bool) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, close_timeout_s=0.5)
    account = system.get(Account, "a")
    await use(account)
    calls: list[Any] = []
    if busy:
        await outcome(account.boom())
        journal.hold()
        keyed = account.put.options(idempotency_key="other")
        calls = [start(outcome(call)) for call in (account.put(1), keyed(1), account.balance())]
        journal.reads_gate = asyncio.Event()
        calls.append(start(outcome(system.get(Account, "opening").put(1))))
        await turns()
    await system.stop()
    await asyncio.gather(*calls)
    calls.clear()
    assert activations(system) == {}


class Parrot(PersistentActor[AccountState, Put], name="memory.parrot"):
    @command
    def repeat(self, text: str) -> str:
        self.emit(Put(1))
        return text

    @query
    def repeated(self) -> int:
        return self.state.balance


async def test_the_fingerprints_of_keys_are_bounded_for_each_entity_and_for_all(nodes: Nodes) -> None:
    system = await nodes.start(keys_in_memory=20, keys_of_all_max_bytes=400, passivate_after_s=10.0)
    services = system.region.services
    for key in range(30):
        await system.get(Account, "busy").put.options(idempotency_key=f"{key}")(1)
        assert services.memory.keys_bytes == (4 * (key + 1) if key < 20 else 0)
    for number in range(20):
        for key in [*range(10), *range(10)]:
            assert await system.get(Account, f"a{number}").put.options(idempotency_key=f"{key}")(1) == key + 1
            assert 0 < services.memory.keys_bytes <= 400
    await asyncio.sleep(15)
    assert system.region.entities == services.memory.states_bytes == services.memory.keys_bytes == 0


@pytest.mark.verifies("P9")
async def test_an_idle_entity_keeps_no_replies_in_memory(nodes: Nodes) -> None:
    system = await nodes.start()
    parrot, text = system.get(Parrot, "a"), "x" * 20_000
    for _ in range(2):
        replies = await asyncio.gather(*(parrot.repeat.options(idempotency_key=f"{key}")(text) for key in range(50)))
        assert replies == [text] * 50
    [entity] = system.region.memory.here.values()
    assert entity.gate.keys.pending == entity.gate.keys.known == {}
    assert await parrot.repeated() == 50


async def test_repeated_calls_read_no_more_large_replies_ahead_than_find_room(nodes: Nodes) -> None:
    journal = MemoryJournal()
    system = await nodes.start(journal, keys_in_memory_max_bytes=100_000)
    parrot, text = system.get(Parrot, "a"), "x" * 20_000
    await asyncio.gather(*(parrot.repeat.options(idempotency_key=f"{key}")(text) for key in range(100)))
    [entity] = system.region.memory.here.values()
    held, find_key = [], journal.find_key

    async def watched(*arguments: Any, **how: Any) -> Any:
        held.append(sum(map(len, entity.gate.keys.known.values())))
        return await find_key(*arguments, **how)

    journal.find_key = watched
    replies = await asyncio.gather(*(parrot.repeat.options(idempotency_key=f"{key}")(text) for key in range(100)))
    assert replies == [text] * 100
    assert held
    assert max(held) <= 100_000


@pytest.mark.verifies("P9")
async def test_what_queries_have_read_is_bounded_by_its_size_while_it_waits_for_commits(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, answers_max_bytes=100_000, deadline_default_s=20)
    services, account = system.region.services, system.get(Account, "a")
    await account.note("x" * 9_990)
    assert services.memory.answers_bytes == 0
    journal.hold()
    put = start(account.put(1))
    await spin_until(lambda: journal.held)
    read = [start(outcome(account.notes())) for _ in range(20)]
    await turns()
    assert 90_000 < services.memory.answers_bytes <= 100_000
    assert [type(await each) for each in read[10:]] == [Overloaded] * 10
    # Another activation takes over what waits.
    boom = start(outcome(account.boom()))
    await turns()
    journal.let_go()
    assert isinstance(await boom, HandlerFailed)
    assert await put == 1
    assert [type(await each) for each in read[:10]] == [list] * 10
    assert services.memory.answers_bytes == 0
