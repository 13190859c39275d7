"""A sink hands over like an entity: a stop or a move repeats no event and reorders none."""

import asyncio
from collections import defaultdict
from contextlib import AsyncExitStack
from random import Random

import pytest
from prometheus_client import REGISTRY
from structlog.testing import capture_logs

from actorkit import ActorSystem
from actorkit._node.admin.projections import dead_letters, list_projections
from actorkit.projection import AtLeastOnce, Cause, Projections, ProjectionSettings, on
from actorkit.projection.kafka import KafkaSink
from actorkit.projection.running import calls, sink
from actorkit.projection.tools import watching
from tests.projection.boxes import Box, Put, ask
from tests.projection.broker import Broker
from tests.support.tuning import tuned
from tests.support.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.thorough, pytest.mark.verifies("P8")]


class Mails(AtLeastOnce, name="handed_over", everything=True):
    """Has its effect at the start of a call, so a call that is cancelled shows as a repeat."""

    def __init__(self, wait):
        self.wait = wait
        self.sent = defaultdict(list)

    @on(Put)
    async def put(self, event: Put, cause: Cause) -> None:
        self.sent[cause.entity].append(event.number)
        try:
            await self.wait(cause.entity, event.number)
        except ConnectionError:
            self.sent[cause.entity].pop()
            raise


@pytest.fixture(autouse=True)
def short_rounds(monkeypatch):
    monkeypatch.setattr(calls, "_SHORT_ROUND_S", 0.02)
    monkeypatch.setattr(calls, "ROUND_S", 0.05)
    monkeypatch.setattr(sink, "ROUND_S", 0.05)


@pytest.fixture
def journal(tmp_path):
    return f"sqlite:///{tmp_path}/boxes.db"


@pytest.fixture
def database(tmp_path):
    return f"sqlite:///{tmp_path}/sinks.db"


@pytest.fixture
async def system(journal):
    async with ActorSystem(journal, shards=1) as system:
        yield system


async def put(system, id, numbers):
    await asyncio.gather(*(system.get(Box, id).put(number) for number in numbers))


def taking(seconds, of=None):
    async def wait(id, number):
        if of in (id, None):
            await asyncio.sleep(seconds)

    return wait


async def test_a_restart_in_a_backlog_repeats_nothing(system, database):
    mails = Mails(taking(0.01))
    await asyncio.gather(*(put(system, str(id), range(3)) for id in range(100)))
    async with Projections(system, database, [mails]):
        await until(lambda: len(mails.sent) > 20)
    async with Projections(system, database, [mails]) as sinks:
        await sinks.caught_up(mails, deadline_s=PATIENCE_S)
    assert mails.sent == {str(id): [0, 1, 2] for id in range(100)}


async def test_a_call_that_hangs_delays_no_other_entity_and_what_came_before_is_stored(system, database):
    answered = asyncio.Event()

    async def wait(id, number):
        if id == "slow":
            await answered.wait()

    mails = Mails(wait)
    await put(system, "early", [0])
    await put(system, "slow", [0, 1])
    async with Projections(system, database, [mails]) as sinks:
        for number in range(3):
            await put(system, "quick", [number])
            await until(lambda number=number: number in mails.sent["quick"])
        assert await ask(sinks, "SELECT position FROM actorkit_cursor") == [(1,)]
        assert await dead_letters(sinks.engine) == []
        answered.set()
        await sinks.caught_up(mails, deadline_s=PATIENCE_S)
    assert mails.sent == {"early": [0], "slow": [0, 1], "quick": [0, 1, 2]}


async def test_an_entity_that_others_have_overtaken_goes_on_after_each_restart(system, database):
    """https://github.com/RTBHOUSE/kafka-workers/issues/19"""
    mails = Mails(taking(0.03, of="slow"))
    await put(system, "slow", range(40))
    await put(system, "quick", [0])
    for count in (1, 15):
        async with Projections(system, database, [mails]):
            await until(lambda count=count: mails.sent["quick"] and len(mails.sent["slow"]) >= count)
        assert len(mails.sent["slow"]) < 40
    await put(system, "slow", [40])
    async with Projections(system, database, [mails]) as sinks:
        await sinks.caught_up(mails, deadline_s=PATIENCE_S)
        assert mails.sent == {"slow": list(range(41)), "quick": [0]}
        assert await sinks.problem(mails) == ""


async def test_an_overtaken_entity_counts_as_lag_and_is_no_problem(system, database, monkeypatch):
    def gauge(name):
        return REGISTRY.get_sample_value(f"actorkit_projection_{name}", {"projection": "handed_over"})

    mails = Mails(taking(0.03, of="slow"))
    await put(system, "slow", range(60))
    await put(system, "quick", [0])
    async with Projections(system, database, [mails]):
        await until(lambda: mails.sent["quick"])
    answered = asyncio.Event()
    mails.wait = lambda *_: answered.wait()
    async with Projections(system, database, [mails], settings=tuned(ProjectionSettings, letters_max=1)) as sinks:
        assert await sinks.problem(mails, deadline_s=0) == ""
        assert gauge("put_aside") == 0
        assert [row.dead_letters for row in await list_projections(sinks.engine)] == [0]
        await until(lambda: gauge("lag_seconds") > 0)
        mails.wait = taking(0.03)
        answered.set()
        monkeypatch.setattr(watching, "_STALLED_S", 1.2)
        await watching.wait_for(system.store, sinks.engine, "handed_over", 1, lambda *_: None)
        assert mails.sent["slow"] == list(range(60))


async def test_a_leaving_node_gives_its_sinks_their_time_beside_the_warm_up(journal, database, monkeypatch):
    mails = Mails(taking(PATIENCE_S))
    settings = ProjectionSettings(stop_timeout_s=0.1)
    async with ActorSystem(journal, name="a", shards=1) as one, ActorSystem(journal, name="b") as other:
        await asyncio.gather(one.served(), other.served())
        await put(one, "slow", [0])
        await until(lambda: [len(each.members) for each in (one, other)] == [2, 2])
        owner = next(each for each in (one, other) if each.region.shards[0].belongs_here)
        async with Projections(owner, database, [mails], settings=settings):
            await until(lambda: mails.sent)
            with capture_logs() as logs:

                def is_warm(shard):
                    return "projection.grace_over" in [each["event"] for each in logs]

                monkeypatch.setattr(owner.region._warm_ups, "is_done", is_warm)
                async with asyncio.timeout(PATIENCE_S / 2):
                    await owner.leave()
            assert not owner.region.served_shards


async def test_a_cancelled_call_is_logged_even_if_nobody_asks_about_its_shard_meanwhile(system, database):
    mails = Mails(taking(PATIENCE_S))
    await put(system, "slow", [0])
    with capture_logs() as logs:
        async with Projections(
            system, database, [mails], settings=tuned(ProjectionSettings, stop_timeout_s=0.01, poll_s=1)
        ):
            await until(lambda: mails.sent)
    assert [each["event"] for each in logs].count("projection.grace_over") == 1


async def test_a_call_that_fails_during_the_stop_is_not_skipped(system, database, monkeypatch):
    """https://github.com/JasperFx/marten/issues/1845"""
    stopping = asyncio.Event()
    close = sink.SinkProjector.close

    async def noted_close(projector):
        stopping.set()
        await close(projector)

    async def fail(id, number):
        await stopping.wait()
        raise ConnectionError

    monkeypatch.setattr(sink.SinkProjector, "close", noted_close)
    mails = Mails(fail)
    await put(system, "a", [0, 1])
    async with Projections(system, database, [mails]):
        await until(lambda: mails.sent)
    mails.wait = taking(0)
    async with Projections(system, database, [mails]) as sinks:
        await sinks.reached(mails, "a", deadline_s=PATIENCE_S)
    assert mails.sent == {"a": [0, 1]}


async def test_only_the_call_that_outlasts_the_grace_period_is_repeated(system, database):
    mails = Mails(taking(PATIENCE_S, of="slow"))
    await put(system, "slow", [0, 1])
    await put(system, "quick", [0])
    with capture_logs() as logs:
        async with Projections(system, database, [mails], settings=ProjectionSettings(stop_timeout_s=0.1)):
            await until(lambda: mails.sent["quick"])
    assert [each["event"] for each in logs if each["log_level"] == "warning"] == ["projection.grace_over"]
    mails.wait = taking(0)
    async with Projections(system, database, [mails]) as sinks:
        await sinks.caught_up(mails, deadline_s=PATIENCE_S)
    assert mails.sent == {"slow": [0, 0, 1], "quick": [0]}


async def fail_to_connect(id, number):
    raise ConnectionError


async def test_behind_a_letter_only_the_call_that_outlasts_the_grace_period_is_repeated(system, database):
    async def hang_at_the_second(id, number):
        if number == 1:
            await asyncio.Event().wait()

    mails = Mails(fail_to_connect)
    await put(system, "a", range(3))
    async with Projections(system, database, [mails]) as sinks:
        await sinks.caught_up(mails, deadline_s=PATIENCE_S)
    mails.wait = hang_at_the_second
    async with Projections(system, database, [mails], settings=ProjectionSettings(stop_timeout_s=0.1)):
        await until(lambda: 1 in mails.sent["a"])
    mails.wait = taking(0)
    async with Projections(system, database, [mails]) as sinks:
        await sinks.reached(mails, "a", deadline_s=PATIENCE_S)
    assert mails.sent == {"a": [0, 1, 1, 2]}


async def test_an_overtaken_entity_goes_on_before_older_dead_letters_are_retried(system, database):
    called = []

    async def note(id, number):
        called.append(id)

    async def wait(id, number):
        if id == "broken":
            raise ConnectionError
        if id == "slow":
            await asyncio.Event().wait()

    mails = Mails(wait)
    for id in ("broken", "slow", "quick"):
        await put(system, id, [0])
    async with Projections(system, database, [mails], settings=ProjectionSettings(stop_timeout_s=0.1)):
        await until(lambda: mails.sent["quick"])
    mails.wait = note
    async with Projections(system, database, [mails], settings=ProjectionSettings(tell_at_once=1)):
        await until(lambda: len(called) == 2)
    assert called == ["slow", "broken"]


@pytest.mark.heavy_except("0")
@pytest.mark.parametrize("seed", range(6))
async def test_a_rolling_restart_under_load_delivers_each_event_once_and_in_order(journal, database, seed):
    rng = Random(seed)

    async def wait(id, number):
        await asyncio.sleep(rng.choice([0, 0.01, 0.02, 0.15]))
        if rng.random() < 0.01:
            raise ConnectionError

    mails = Mails(wait)
    settings = tuned(ProjectionSettings, events_max=rng.choice([7, 2000]), tell_at_once=4, again_s=0.01)
    expected = defaultdict(list)
    nodes = []

    async def start(stack):
        node = await stack.enter_async_context(AsyncExitStack())
        system = await node.enter_async_context(ActorSystem(journal, name=f"n{len(nodes)}", shards=4, entities=[Box]))
        sinks = await node.enter_async_context(Projections(system, database, [mails], settings=settings))
        nodes.append((node, system, sinks))
        for _ in range(15):
            id = str(int(rng.expovariate(0.2)))
            numbers = range(len(expected[id]), len(expected[id]) + rng.randint(1, 4))
            expected[id] += numbers
            await put(system, id, numbers)
        await system.served()

    async with AsyncExitStack() as stack:
        await start(stack)
        for number in range(3):
            await start(stack)
            node, system, _ = nodes[number]
            if rng.random() < 0.5:
                await system.leave()
            await node.aclose()
        sinks = nodes[-1][2]

        async def is_done():
            await sinks.caught_up(mails, deadline_s=PATIENCE_S)
            return not await dead_letters(sinks.engine)

        await until(is_done)
    assert mails.sent == expected


async def test_a_topic_with_a_busy_entity_gets_each_event_once_through_a_restart(system, database, monkeypatch):
    class Puts(KafkaSink, topic="puts", name="handed_over_puts", events=[Put]): ...

    monkeypatch.setattr(sink, "_IN_BATCH_MAX", 4)
    await put(system, "busy", range(400))
    await put(system, "quiet", [0])
    async with Broker("puts").running() as broker:
        broker.latency_s = 0.005
        puts = Puts(broker.address)
        async with Projections(system, database, [puts]):
            await until(lambda: broker.count)
        assert broker.count < 401
        async with Projections(system, database, [puts]) as sinks:
            await sinks.caught_up(puts, deadline_s=PATIENCE_S)
        assert broker.count == 401
        assert broker.numbers() == {"busy": list(range(400)), "quiet": [0]}
