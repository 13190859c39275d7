"""Reads the sample of flights as voyages, and sends them to the ships."""

import csv
from collections import deque
from collections.abc import Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

from actorkit import ActorSystem
from examples.shipping.entity import Ship
from examples.shipping.rules import Impossible, Unloaded

_SAMPLE: Final = Path(__file__).parent / "data" / "flights.csv"
_CONTAINERS_PER_PORT: Final = 2


class Voyage(NamedTuple):
    departs: datetime
    arrives: datetime
    ship: str
    origin: str
    destination: str


def read_sample() -> list[Voyage]:
    voyages: list[Voyage] = []
    for row in csv.DictReader(_SAMPLE.read_text(encoding="utf-8-sig").splitlines()):
        departs = datetime.fromisoformat(row["departs"])
        arrives = departs + timedelta(minutes=int(row["minutes"]))
        voyages.append(Voyage(departs, arrives, row["ship"], row["origin"], row["destination"]))
    return voyages


async def sail(system: ActorSystem, voyages: Sequence[Voyage]) -> dict[Voyage, str]:
    """Sends the departures and arrivals in order of time. Returns the rejected voyages with their reasons."""
    quays = {
        port: deque(Unloaded(0, port, f"{port}-{number + 1}") for number in range(_CONTAINERS_PER_PORT))
        for port in {voyage.destination for voyage in voyages}
    }
    # Within one minute, arrivals come first.
    steps = [(each.arrives, "arrive", each) for each in voyages] + [(each.departs, "depart", each) for each in voyages]
    rejected: dict[Voyage, str] = {}
    for _, action, voyage in sorted(steps):
        ship = system.get(Ship, voyage.ship)
        if action == "depart":
            try:
                await ship.depart(voyage.origin, voyage.destination)
            except Impossible as rejection:
                rejected[voyage] = rejection.reason
        elif voyage not in rejected:
            await ship.arrive()
            await _exchange_cargo(ship, quays[voyage.destination])
    return rejected


async def _exchange_cargo(ship: Ship, quay: deque[Unloaded]) -> None:
    """The ship leaves its container on the quay, and takes the one that has waited longest."""
    waiting = quay.popleft() if quay else None
    if (await ship.status()).cargo is not None:
        quay.append(await ship.unload())
    if waiting is not None:
        await ship.load(waiting)
