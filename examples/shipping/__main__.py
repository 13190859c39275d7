"""``python -m examples.shipping`` replays real flights as voyages, then follows a container through the merged log."""

import tempfile

import actorkit
from actorkit import ActorSystem
from examples.shipping.entity import stream_of
from examples.shipping.rules import Loaded, Unloaded, merge
from examples.shipping.voyages import read_sample, sail


async def demonstrate(system: ActorSystem) -> None:
    voyages = read_sample()
    ships = sorted({voyage.ship for voyage in voyages})
    rejected = await sail(system, voyages)
    print(f"{len(ships)} ships made {len(voyages) - len(rejected)} voyages. Rejected departures: {len(rejected)}.")
    for voyage, reason in rejected.items():
        print(f"  {voyage.departs:%b %d %H:%M} {voyage.ship}  {reason}")

    log = list(merge({ship: await stream_of(system, ship) for ship in ships}))
    print(f"\nThe merged log has {len(log)} events. The first moves of container HNL-1:")
    moves = [(ship, event) for ship, event in log if isinstance(event, Loaded | Unloaded) and event.cargo == "HNL-1"]
    for ship, event in moves[:6]:
        print(f"  clock {event.clock:2}  {ship} {event.event_name} it in {event.port}")


async def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        async with ActorSystem(f"sqlite:///{directory}/shipping.db") as system:
            await demonstrate(system)


if __name__ == "__main__":
    actorkit.run(main())
