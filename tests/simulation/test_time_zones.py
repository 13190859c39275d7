"""A command may load a time zone in a simulation."""

from zoneinfo import ZoneInfo

from actorkit import State, StateActor, command
from actorkit.testing.clusters import SimulatedClusters


class Offset(State):
    text: str = ""


class Customer(StateActor[Offset], name="zoned-customer"):
    @command
    def move_to(self, zone: str) -> str:
        self.state.text = f"{self.context.now.astimezone(ZoneInfo(zone)):%z}"
        return self.state.text


def digest_of_a_move(zone):
    clusters = SimulatedClusters(1)

    async def move():
        cluster = await clusters(Customer, nodes=1)
        assert await cluster.get(Customer, "acme").move_to(zone) == "+0545"
        return cluster.world

    return clusters.run(move()).digest


def test_a_run_that_loads_a_zone_is_the_same_as_one_that_finds_it_in_the_cache():
    zone = "Asia/Kathmandu"
    ZoneInfo.clear_cache(only_keys=[zone])
    assert digest_of_a_move(zone) == digest_of_a_move(zone)
