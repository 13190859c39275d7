"""The time and memory of ``actorkit diff`` over a million events, against a tenth of them."""

import asyncio
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from bench.measure import result, scratch

EVENTS_EACH = 100
TARGET_S = 60.0


class Ticked(Event):
    number: int


class Ticks(State):
    total: int = 0

    @applies(Ticked)
    def ticked(self, event: Ticked) -> None:
        self.total += event.number


class Ticker(PersistentActor[Ticks, Ticked]):
    @command
    def tick(self) -> None:
        for number in range(EVENTS_EACH):
            self.emit(Ticked(number))


async def _fill(url: str, entities: range) -> None:
    async with ActorSystem(url) as system:
        for start in range(0, len(entities), 100):
            await asyncio.gather(*(system.get(Ticker, str(id)).tick() for id in entities[start : start + 100]))


def _diff(url: str) -> tuple[float, float]:
    """Returns the seconds, and the largest resident size of the three processes in MiB."""
    arguments = ["diff", "--journal", url, "--before=.", "--app=bench.operations.diff"]
    command = [sys.executable, "-c", "from _actorkit_main import main; main()", *arguments]
    begin_s = time.perf_counter()
    process = subprocess.Popen(command, cwd=Path(__file__).parents[2], stdout=sys.stderr)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = status
    assert status == 0
    return time.perf_counter() - begin_s, usage.ru_maxrss / 1024


def run() -> dict[str, Any]:
    with scratch() as directory:
        url = f"sqlite:///{directory / 'journal.db'}"
        fill = [sys.executable, "-m", "bench.operations.diff", url]
        subprocess.run([*fill, "0", "1000"], check=True)
        _, tenth_mib = _diff(url)
        subprocess.run([*fill, "1000", "10000"], check=True)
        seconds, mib = _diff(url)
    question = "actorkit diff over a million events, against the target"
    return result(question, "s", [seconds], [TARGET_S], target=1.0, at_most=True, mib=mib, tenth_mib=tenth_mib)


if __name__ == "__main__":
    if sys.argv[1:]:
        actorkit.run(_fill(sys.argv[1], range(int(sys.argv[2]), int(sys.argv[3]))))
    else:
        print(json.dumps(run(), indent=2))
