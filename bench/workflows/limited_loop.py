"""Does the CPU time of a loop of rate-limited steps grow in proportion to its length?

``python -m bench.workflows.limited_loop`` runs on virtual time, with the journal in memory.
"""

import json
import time
from typing import Any

from actorkit import Limit, Rule, Run, logs, step, workflow
from actorkit.testing import ActorSystems
from bench.measure import result

SHORT, LONG = 120, 1_200
ROUNDS = 5

paced = Limit("paced", total=Rule(per_second=5))


@step
async def send(number: int) -> None:
    pass


@workflow
async def campaign(run: Run, count: int) -> None:
    for number in range(count):
        async with paced(run):
            await send(number)


def _cpu_s(count: int) -> float:
    systems = ActorSystems(1)

    async def main() -> float:
        campaign_run = (await systems()).get(campaign, "c")
        await campaign_run.status()
        began_s = time.process_time()
        await campaign_run(count)
        return time.process_time() - began_s

    return systems.run(main())


def run() -> list[dict[str, Any]]:
    _cpu_s(SHORT)
    rounds = [(_cpu_s(LONG), _cpu_s(SHORT)) for _ in range(ROUNDS)]
    long_s, short_s = map(list, zip(*rounds, strict=True))
    question = f"CPU time of a loop of {LONG:,} rate-limited steps, against {SHORT}"
    return [result(question, "s", long_s, short_s, target=12.0, at_most=True)]


if __name__ == "__main__":
    logs.configure(level="WARNING")
    print(json.dumps(run(), indent=2))
