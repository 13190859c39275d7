"""``python -m tests.console.node DIRECTORY NAME`` runs a node of the bank, and prints the address of its console."""

import asyncio
import sys

import actorkit
from actorkit import ActorSystem
from actorkit.projection import Projections
from tests.console.bank import SCHEDULES, ConTotals


async def serve(directory: str, name: str) -> None:
    journal, operations = f"sqlite:///{directory}/journal.db", "127.0.0.1:0"
    async with (
        ActorSystem(journal, name=name, shards=16, operations=operations, schedules=SCHEDULES) as system,
        Projections(system, f"sqlite:///{directory}/tables.db", [ConTotals]),
    ):
        print(system.console_url, flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    actorkit.logs.configure(json=True)
    actorkit.run(serve(*sys.argv[1:]))
