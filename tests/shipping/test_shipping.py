"""The shipping example: its rules, the merged log and the sample of flights."""

import csv
import random

import pytest

from actorkit import ActorSystem
from actorkit.testing import given
from examples.shipping import rules
from examples.shipping.__main__ import demonstrate
from examples.shipping.data.draw import draw
from examples.shipping.entity import Ship, stream_of
from examples.shipping.rules import Arrived, Departed, Impossible, Loaded, ShipState, Unloaded, merge
from examples.shipping.voyages import read_sample, sail
from tests.docs.pages import blocks, shows

AT_SEA = [Departed(1, "HNL", "OGG")]
IN_PORT = [*AT_SEA, Arrived(2, "OGG")]
LADEN = [*IN_PORT, Loaded(3, "OGG", "tea")]


def test_a_ship_departs_from_the_port_where_it_arrived():
    arrived = given(Ship, *AT_SEA).when(lambda ship: ship.arrive()).emits(Arrived(2, "OGG"))
    arrived.and_when(lambda ship: ship.depart("OGG", "KOA")).emits(Departed(3, "OGG", "KOA"))


@pytest.mark.parametrize(
    ("events", "call", "reason"),
    [
        (IN_PORT, lambda ship: ship.depart("HNL", "KOA"), "is in OGG"),
        (AT_SEA, lambda ship: ship.depart("OGG", "KOA"), "on its way to OGG"),
        (IN_PORT, lambda ship: ship.arrive(), "has not departed"),
        (AT_SEA, lambda ship: ship.load(Unloaded(0, "OGG", "tea")), "not in OGG"),
        (IN_PORT, lambda ship: ship.load(Unloaded(0, "HNL", "tea")), "not in HNL"),
        (LADEN, lambda ship: ship.load(Unloaded(0, "OGG", "rice")), "already carries tea"),
        (IN_PORT, lambda ship: ship.unload(), "is empty"),
        ([*LADEN, Departed(4, "OGG", "HNL")], lambda ship: ship.unload(), "at sea"),
    ],
)
def test_an_impossible_command_is_rejected(events, call, reason):
    given(Ship, *events).when(call).rejects(Impossible)
    given(Ship, *events).when(call).rejects(reason)


async def test_the_merged_log_puts_every_event_after_its_causes(actor_system):
    system = await actor_system(Ship)
    voyages = read_sample()[:200]
    rejected = await sail(system, voyages)
    ships = sorted({voyage.ship for voyage in voyages})
    streams = {ship: await stream_of(system, ship) for ship in ships}
    log = list(merge(streams))

    random.Random(0).shuffle(ships)
    assert list(merge({ship: streams[ship] for ship in ships})) == log
    assert rejected
    assert sum(isinstance(event, Arrived) for _, event in log) == len(voyages) - len(rejected)
    places, states = {}, {ship: ShipState() for ship in ships}
    for ship, event in log:
        rules.apply(states[ship], event)
        if isinstance(event, Loaded):
            assert places.get(event.cargo, event.cargo[:3]) == event.port  # HNL-1 starts in HNL
            places[event.cargo] = ship
        elif isinstance(event, Unloaded):
            assert places[event.cargo] == ship
            places[event.cargo] = event.port
    assert len(places) == 10
    for ship in ships:
        assert [event for name, event in log if name == ship] == streams[ship]
        assert states[ship] == await system.get(Ship, ship).status()
    assert await stream_of(system, "never-sailed") == []


def test_the_sample_has_completed_flights_of_aircraft_that_stayed_in_hawaii():
    lines = [
        "dayOfMonth,depTime,crsDepTime,tailNum,actualElapsedTime,origin,destination",
        "8,10,2350,late,30,HNL,OGG",
        "9,2355,5,early,35,HNL,LIH",
        "8,,900,cancelled,,HNL,OGG",
        "7,900,900,before,30,HNL,OGG",
        "8,900,900,mainland,30,OGG,HNL",
        "9,900,900,mainland,300,HNL,LAX",
    ]
    assert draw(csv.DictReader(lines)) == [
        ("2008-01-08T23:55", "35", "early", "HNL", "LIH"),
        ("2008-01-09T00:10", "30", "late", "HNL", "OGG"),
    ]


async def test_the_program_prints_what_the_readme_shows(capsys):
    async with ActorSystem("memory://") as system:
        await demonstrate(system)
    (expected,) = blocks("../examples/shipping/README.md", "text")
    assert shows(capsys.readouterr().out, expected)
