import asyncio

import pytest

from actorkit import ActorSystem
from tests.persistence.kit import LoopClock
from tests.sharded import actors, followed
from tests.support.loops import virtual_time

pytest_asyncio_loop_factories = virtual_time(
    except_in=("test_callers", "test_followers_outside", "test_reminders_in_a_deploy")
)


@pytest.fixture(autouse=True)
def fresh_records():
    actors.seen.clear()
    actors.hooks.clear()
    followed.published.clear()
    followed.departures.clear()


@pytest.fixture
async def system():
    fatal = []
    async with ActorSystem(shards=4, clock=LoopClock(), on_fatal=fatal.append) as system:
        await system.served()
        yield system
    assert fatal == []


@pytest.fixture
def start(simulated_cluster):
    """A function that starts simulated nodes, and waits until they have their shards."""

    async def start(nodes=3, **options):
        cluster = await simulated_cluster(actors.Probe, actors.Shelf, nodes=nodes, **options)
        await asyncio.sleep(3)
        return cluster

    return start
