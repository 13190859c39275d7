"""``python -m tests.node.console.node DIRECTORY NAME [JOURNAL]`` runs a bank node, and prints its console's URL."""

import asyncio
import sys

import actorkit
from actorkit import ActorSystem
from actorkit.projection import Projections
from tests.node.console.bank import SCHEDULES, ConTotals


async def serve(directory: str, name: str, journal: str = "") -> None:
    journal = journal or f"sqlite:///{directory}/journal.db"
    operations = "127.0.0.1:0"
    async with (
        ActorSystem(journal, name=name, shards=16, operations=operations, schedules=SCHEDULES) as system,
        Projections(system, f"sqlite:///{directory}/tables.db", [ConTotals]),
    ):
        print(system.console_url, flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    actorkit.logs.configure(json=True)
    actorkit.run(serve(*sys.argv[1:]))
