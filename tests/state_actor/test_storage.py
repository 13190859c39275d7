"""The journal keeps only the latest states, but never removes a record that a retry still looks for."""

import asyncio

import pytest

from actorkit import HandlerFailed, OutcomeUnknown, Rejected, atomically
from actorkit.errors import ConfigurationError, JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.testing.faulty_journal import FaultyJournal
from actorkit.transactions.verifying import verify_journal
from tests.sharding.retention.kit import faults_of, size_of
from tests.state_actor.kit import HOUR_OF_KEYS, Count, Counter, KeysInStates, Ledger, restarted, versions


async def test_storage_stays_level_without_any_setting(actor_system):
    system = await actor_system(Counter, shards=2)
    counters = [system.get(Counter, str(id)) for id in range(5)]
    sizes = []
    for rounds in (3, 30):
        for _ in range(rounds):
            await asyncio.gather(*(each.add(1) for each in counters * 4))
            await asyncio.sleep(0.3)
        await asyncio.sleep(10)
        sizes.append(await size_of(system.store))
    assert sizes[1] == sizes[0]
    assert await versions(system.store, "0") == [132]
    assert await faults_of(system.store) == []


async def test_an_entity_that_only_sends_stays_level_too(actor_system):
    system = await actor_system(Counter)
    for _ in range(20):
        await system.get(Counter, "a").tell("b", 1)
    await asyncio.sleep(10)
    assert await versions(system.store, "a") == [20]
    assert await versions(system.store, "b") == [20]


async def test_a_program_that_runs_briefly_removes_what_its_earlier_runs_left(actor_system):
    journal = MemoryJournal()
    for _ in range(5):
        system = await actor_system(Counter, journal=journal)
        await asyncio.gather(*(system.get(Counter, "a").add(1) for _ in range(20)))
        await system.stop()
        await asyncio.sleep(60)
    system = await actor_system(Counter, journal=journal)
    assert await versions(system.store, "a") == list(range(80, 101))


@pytest.mark.parametrize("way", ["command", "deletion", "transaction", "wide transaction"])
async def test_a_key_keeps_its_outcome_and_no_state(actor_system, way):
    def keyed(system):
        counter = system.get(Counter, "a")
        if way == "command":
            return counter.add.options(idempotency_key="k")(1)
        if way == "deletion":
            return counter.close.options(idempotency_key="k")(then=1)
        others = [system.get(Ledger, "l").add(0)]
        if way == "wide transaction":
            others += [system.get(Counter, str(id)).add(1) for id in range(12)]
        return system.atomically(counter.add(1), *others, idempotency_key="k")

    async def faults():
        verified = await verify_journal(system.store, lambda *_: None)
        return verified.survey.faults + await faults_of(system.store)

    system = await actor_system(Counter, Ledger, settings=HOUR_OF_KEYS)
    reply = await keyed(system)
    for _ in range(3):
        await system.get(Counter, "a").add(1)
    assert await faults() == []
    await asyncio.sleep(600)
    assert len(await versions(system.store, "a")) == 1
    assert await faults() == []
    system = await restarted(actor_system, system, Counter, Ledger, settings=HOUR_OF_KEYS)
    assert await keyed(system) == reply
    assert await system.get(Counter, "a").read() == Count(4)
    await asyncio.sleep(3600)
    assert await system.store.count_keys("state.counter/a", since_us=0) == 0


@pytest.mark.thorough
async def test_the_keys_of_a_busy_entity_expire_and_are_seldom_read(actor_system):
    journal = FaultyJournal(MemoryJournal())
    system = await actor_system(Counter, journal=journal, settings=HOUR_OF_KEYS)
    reads = []
    journal.on_read = reads.append
    for key in range(200):
        await system.get(Counter, "a").add.options(idempotency_key=str(key))(1)
        await asyncio.sleep(30)
    assert 120 <= await system.store.count_keys("state.counter/a", since_us=0) < 150
    assert 0 < reads.count("read_outcomes") < 50


async def test_a_key_in_a_state_keeps_that_record_and_the_later_ones_for_the_window(actor_system):
    system = await actor_system(Counter, journal=KeysInStates(), settings=HOUR_OF_KEYS)
    counter = system.get(Counter, "a")
    await counter.add(1)
    assert await counter.add.options(idempotency_key="k")(1) == 2
    await counter.add(1)
    await counter.add(1)
    await asyncio.sleep(600)
    assert await versions(system.store, "a") == [2, 3, 4]
    system = await restarted(actor_system, system, Counter, settings=HOUR_OF_KEYS)
    assert await system.get(Counter, "a").add.options(idempotency_key="k")(1) == 2
    await asyncio.sleep(3600)
    assert await versions(system.store, "a") == [4]


async def test_the_keys_of_rejected_and_idle_commands_outlast_the_states_around_them(actor_system):
    system = await actor_system(Counter, settings=HOUR_OF_KEYS)
    counter = system.get(Counter, "a")
    await counter.add(1)
    assert await counter.add.options(idempotency_key="idle")(0) == 1
    with pytest.raises(Rejected):
        await counter.add.options(idempotency_key="rejected")(-5)
    await counter.add(10)
    await asyncio.sleep(600)
    assert await versions(system.store, "a") == [2]
    system = await restarted(actor_system, system, Counter, settings=HOUR_OF_KEYS)
    counter = system.get(Counter, "a")
    assert await counter.add.options(idempotency_key="idle")(0) == 1
    with pytest.raises(Rejected):
        await counter.add.options(idempotency_key="rejected")(-5)
    for key in ("after", "the last state"):
        await counter.add.options(idempotency_key=key)(0)
    await asyncio.sleep(7300)
    await system.retention.sweep()
    assert await system.store.count_keys("state.counter/a", since_us=0) == 0
    assert await counter.read() == Count(11)


async def test_an_idle_type_is_not_polled(actor_system):
    journal = FaultyJournal(MemoryJournal())
    system = await actor_system(Counter, journal=journal)
    await system.get(Counter, "a").add(1)
    await asyncio.sleep(200)
    reads = []
    journal.on_read = reads.append
    await asyncio.sleep(600)
    assert not [name for name in reads if "read_origins" in name]


async def test_states_are_removed_after_an_outage(actor_system):
    journal = FaultyJournal(MemoryJournal())
    system = await actor_system(Counter, journal=journal)
    await system.get(Counter, "a").add(1)
    await system.get(Counter, "a").add(1)
    journal.on_read = lambda name: JournalUnavailable("away") if name == "read_stream" else None
    await asyncio.sleep(20)
    assert system.retention.failing == 1
    journal.on_read = None
    await asyncio.sleep(90)
    assert await versions(system.store, "a") == [2]
    assert system.retention.failing == 0


async def test_a_journal_that_cannot_remove_records_fails_the_command(actor_system):
    class Hoarding(MemoryJournal):
        async def use_feature(self, feature):
            if feature in ("deletion", "retention"):
                raise ConfigurationError("an older node runs")
            await super().use_feature(feature)

    system = await actor_system(Counter, journal=Hoarding())
    with pytest.raises(HandlerFailed, match="an older node runs"):
        await system.get(Counter, "a").add(1)
    assert await system.get(Counter, "a").read() == Count()


@pytest.mark.parametrize(("age_s", "is_decidable"), [(1, True), (30, False)])
async def test_a_resent_command_is_never_run_twice_for_lack_of_its_record(actor_system, age_s, is_decidable):
    system = await actor_system(Counter)
    counter = system.get(Counter, "a")
    await counter.add(1)
    await counter.add(1)
    await asyncio.sleep(10)
    resent = counter.add.options(deadline_s=60)(1)
    resent.attempt = 2
    resent.age_s = age_s
    if is_decidable:
        assert await resent == 3
    else:
        with pytest.raises(OutcomeUnknown, match="idempotency key"):
            await resent
        assert await counter.read() == Count(2)


async def test_a_cluster_keeps_states_for_resent_commands_and_peers_see_the_latest(simulated_cluster):
    cluster = await simulated_cluster(Counter, nodes=2)
    ids = [str(id) for id in range(8)]
    for _ in range(3):
        await asyncio.gather(*(cluster.get(Counter, id).add(1) for id in ids))
    await asyncio.sleep(100)
    assert await versions(cluster.world.stored, "0") == [1, 2, 3]
    await asyncio.sleep(40)
    assert [await versions(cluster.world.stored, id) for id in ids] == [[3]] * 8
    first, second = (node.name for node in cluster.world.nodes)
    cluster.crash(first)
    await cluster.heal()

    async def shown(system):
        view = system.view(Counter.total)
        await view.caught_up(deadline_s=30)
        return {id: entry.value for id, entry in view.items().items()}

    assert await cluster.on(first, shown) == dict.fromkeys(ids, 3)
    assert await cluster.on(second, shown) == dict.fromkeys(ids, 3)


@pytest.mark.thorough
async def test_transfers_keep_their_sum_through_hand_offs_and_crashes(simulated_cluster):
    cluster = await simulated_cluster(Counter, nodes=3)
    counters = [cluster.get(Counter, str(id)) for id in range(4)]
    for counter in counters:
        await counter.add(100)

    async def transfer(number):
        giver, taker = counters[number % 4], counters[(number + 1) % 4]
        await asyncio.sleep(number * 0.2)
        await cluster.surely(lambda: atomically(giver.add(-number), taker.add(number), idempotency_key=str(number)))

    transfers = asyncio.gather(*map(transfer, range(1, 41)))
    await asyncio.sleep(1.001)
    cluster.world.nodes[0].leave()
    await asyncio.sleep(2.001)
    cluster.crash(cluster.world.nodes[1].name)
    await transfers
    await cluster.heal()
    assert [(await each.read()).total for each in counters] == [90, 130, 90, 90]
