"""StateActor and ShardedActor in the testing kit: `given`, virtual time and the simulator."""

import asyncio
from datetime import timedelta

import pytest

from actorkit import Rejected, ShardedActor, State, StateActor, command, published, query, upcasts
from actorkit.errors import ActorFailed, DeclarationError, OutcomeUnknown, Overloaded, Unavailable, UnreadableReply
from actorkit.persistence.failures import RepliesRemoved
from actorkit.testing import given, golden_events, to
from actorkit.testing.simulation.clients import Door


class Level(State):
    litres: int = 0


class Tank(StateActor[Level], name="kit-tank"):
    @command
    def fill(self, litres: int) -> int:
        self.state.litres += litres
        if self.state.litres > 100:
            raise Rejected("It would overflow.")
        return self.state.litres

    @command
    def pour_later(self, other: str) -> None:
        self.remind("pour", self.pour(other), after=timedelta(hours=1))

    @command
    def pour(self, other: str) -> None:
        self.send(self.get(Tank, other).fill(self.state.litres))
        self.state.litres = 0

    @command
    def spoil(self) -> None:
        self.state.litres = "many"

    @command
    def scrap(self) -> None:
        self.delete()

    @query
    def litres(self) -> int:
        return self.state.litres

    @published
    def gauge(self) -> int:
        return self.state.litres


HANDLED = []


class Pump(ShardedActor, name="kit-pump", idle=timedelta(hours=1)):
    async def started(self) -> None:
        self.strokes = 0

    async def stopped(self) -> None:
        await self.system.get(Tank, self.entity_id).fill(self.strokes)

    @command
    async def stroke(self) -> int:
        await asyncio.sleep(1)
        self.strokes += 1
        return self.strokes

    @command
    async def jam(self) -> None:
        raise RuntimeError("jammed")


class Valve(ShardedActor, name="kit-valve"):
    @command
    async def turn(self, number: int) -> None:
        HANDLED.append(number)
        await asyncio.sleep(0.05)


def test_given_starts_from_a_state():
    tank = given(Tank, Level(litres=40))
    tank.when(lambda tank: tank.fill(2)).replies(42).state_equals(Level(42)).publishes(Tank.gauge, 42)
    tank.when(lambda tank: tank.fill(70)).rejects("overflow").state_equals(Level(40))
    given(Tank).when(lambda tank: tank.fill(1)).and_when(lambda tank: tank.fill(1)).replies(2)


def test_given_follows_reminders_messages_and_deletion():
    waiting = given(Tank, Level(40)).when(lambda tank: tank.pour_later("b")).reminds("pour")
    poured = waiting.and_when_due("pour").sends(to(Tank, "b").fill(40)).state_equals(Level(0))
    deleted = poured.and_when(lambda tank: tank.fill(5)).and_when(lambda tank: tank.scrap()).deletes()
    deleted.and_when(lambda tank: tank.litres()).replies(0)


def test_given_finds_a_state_that_cannot_be_stored():
    with pytest.raises(AssertionError, match="litres"):
        given(Tank).when(lambda tank: tank.spoil()).replies(None)


def test_given_says_what_to_use_instead():
    with pytest.raises(DeclarationError, match="Level"):
        given(Tank, Level(1), Level(2))
    with pytest.raises(AssertionError, match="state_equals"):
        given(Tank).when(lambda tank: tank.fill(1)).emits_nothing()
    with pytest.raises(DeclarationError, match="actor_system"):
        given(Pump)


async def test_a_sharded_actor_waits_and_idles_on_virtual_time(actor_system):
    system = await actor_system(Pump, Tank)
    pump = system.get(Pump, "a")
    assert await asyncio.gather(pump.stroke(), pump.stroke()) == [1, 2]
    await asyncio.sleep(2 * 3600)
    assert await system.get(Tank, "a").litres() == 2
    assert await pump.stroke() == 1

    await system.stop()
    again = await actor_system(Pump, Tank, journal=system.store)
    assert await again.get(Tank, "a").litres() == 3


async def test_a_simulated_client_is_told_that_a_failed_call_has_run(simulated_cluster):
    cluster = await simulated_cluster(Pump, Tank, nodes=2)
    cluster.allow_errors("sharded.failed")
    assert await cluster.surely(cluster.get(Pump, "a").stroke) == 1
    with pytest.raises(ActorFailed):
        await cluster.get(Pump, "a").jam()


@pytest.mark.parametrize("kind", [UnreadableReply, RepliesRemoved])
async def test_a_simulated_client_is_told_that_a_call_with_an_unreadable_reply_has_run(
    simulated_cluster, monkeypatch, kind
):
    async def fail(*_):
        raise kind("kit-tank/a", "its reply is gone")

    cluster = await simulated_cluster(Tank)
    monkeypatch.setattr(Door, "_call_of", fail)
    with pytest.raises(UnreadableReply):
        await cluster.get(Tank, "a").fill(1)


@pytest.mark.thorough
@pytest.mark.long_cases("1", "2", "3")
@pytest.mark.parametrize("sim_seed", range(4), indirect=True)
async def test_both_kinds_keep_their_promises_in_a_swarm_of_faults(simulated_cluster, sim_seed):
    cluster = await simulated_cluster(Tank, Valve, nodes=3, swarm_s=20.0)
    HANDLED.clear()
    answered = []
    not_run = []

    async def turn(valve):
        for number in range(100 * valve, 100 * valve + 60):
            try:
                await cluster.get(Valve, str(valve)).turn(number)
                answered.append(number)
            except OutcomeUnknown:
                pass
            except Overloaded, Unavailable:
                not_run.append(number)
            await asyncio.sleep(0.3)

    async def fill(id):
        for number in range(1, 41):
            call = cluster.get(Tank, id).fill.options(idempotency_key=str(number))
            assert await cluster.surely(lambda call=call: call(1)) == number
            await asyncio.sleep(0.5)

    await asyncio.gather(*map(turn, range(4)), *map(fill, "abc"))
    await cluster.heal()
    assert answered
    assert len(HANDLED) == len(set(HANDLED))
    assert set(answered) <= set(HANDLED)
    assert set(not_run).isdisjoint(HANDLED)
    for id in "abc":
        assert await cluster.surely(cluster.get(Tank, id).litres) == 40


def release_of_a_dial(change=""):
    """Returns a StateActor and an example of its state."""

    class Setting(State):
        if change:
            tenths: int = 0
        else:
            degrees: int = 0

    class Dial(StateActor[Setting], name="kit-dial", version=1 + (change == "upcast")):
        pass

    if change == "upcast":
        upcasts(Dial, version=1)(lambda old: {"tenths": 10 * old["degrees"]})
    return Dial, [Setting(21)]


def test_a_golden_file_holds_a_state_class_to_its_stored_states(tmp_path):
    def check(change="", **options):
        dial, examples = release_of_a_dial(change)
        golden_events(dial, tmp_path / "dial.json", examples, **options)

    check(update=True)
    check()
    with pytest.raises(AssertionError, match="degrees"):
        check("renamed")
    with pytest.raises(AssertionError, match="golden-update"):
        check("upcast")
    check("upcast", update=True)
    check("upcast")
    assert '"tenths": 210' in (tmp_path / "dial.json").read_text()
