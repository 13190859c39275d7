"""Tables and writers against a released tree, and an ordered rebuild against an unordered one.

    python -m bench.projections_against_release RELEASE_DIRECTORY [EVENTS [ROUNDS]]

Each measurement is a process of its own, and the two sides are interleaved. EVENTS is a multiple of 5,000. The writers'
ratio includes every change since the release, not only the stamps.
"""

import asyncio
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve()


async def measure(what, directory, events):
    import psutil
    import sqlalchemy as sa

    from actorkit import ActorSystem
    from actorkit.projection import Projection, Projections, on
    from bench.tables import Occupancy, Reserved, Stock, write

    journal, database = Path(directory, "journal.db"), f"sqlite:///{directory}/{os.getpid()}.db"
    if what == "write":
        await write(journal, events, 20_000)
        return {}
    if what == "commands":
        async with ActorSystem(database) as system:
            stocks = [system.get(Stock, str(number)) for number in range(1_000)]
            for rounds in (1, events // 1_000):
                begin_s = time.perf_counter()
                for _ in range(rounds):
                    await asyncio.gather(*(stock.reserve(1) for stock in stocks))
            return {"per_s": events / (time.perf_counter() - begin_s)}

    class Ledger(Projection, **({"ordered": True} if what == "ordered" else {})):
        rows = sa.Table("ledger", sa.MetaData(), sa.Column("units", sa.Integer))

        @on(Reserved)
        async def reserved(self, event, db):
            """Does nothing, so that SQL does not hide the cost of reading."""

    declared, memory = Occupancy if what == "table" else Ledger(), []
    async with Projections(f"sqlite:///{journal}", database, [declared]) as projections:
        begin_s, done = time.perf_counter(), asyncio.create_task(projections.caught_up(declared))
        while not done.done():
            await asyncio.wait([done], timeout=0.2)
            memory.append(psutil.Process().memory_info().rss / 2**20)
        await done
        return {"per_s": events / (time.perf_counter() - begin_s), "grown_mib": memory[-1] - memory[len(memory) // 3]}


def main(release, events=1_000_000, rounds=3):
    def run(tree, what):
        command = [sys.executable, "-P", HERE, "--measure", what, f"{directory}/{tree == ours}", str(events)]
        return json.loads(
            subprocess.check_output(command, env={**os.environ, "PYTHONPATH": str(tree)}).splitlines()[-1]
        )

    ours = HERE.parent.parent
    with tempfile.TemporaryDirectory() as directory:
        for tree in (ours, release):
            Path(directory, str(tree == ours)).mkdir()
            run(tree, "write")
        for name, target, *sides in (
            ("table, against the release", 0.95, (ours, "table"), (release, "table")),
            ("commands, against the release", 0.97, (ours, "commands"), (release, "commands")),
            ("ordered rebuild, against unordered", 0.25, (ours, "ordered"), (ours, "unordered")),
        ):
            pairs = [[run(*side) for side in sides] for _ in range(int(rounds))]
            ratio = statistics.median(one["per_s"] / other["per_s"] for one, other in pairs)
            print(json.dumps({"name": name, "ratio": round(ratio, 3), "target": target, "runs": pairs}), flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "--measure":
        import actorkit

        print(json.dumps(actorkit.run(measure(sys.argv[2], sys.argv[3], int(sys.argv[4])))))
    else:
        main(*sys.argv[1:])
