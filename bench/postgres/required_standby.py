"""What does ``journal require --standby`` cost, against a synchronous standby without the requirement?

Two journals share one primary and its synchronous standby, and are measured alternately. All run on one machine.
"""

from typing import Any

import actorkit
from actorkit import ActorSystem
from bench.commands.durable_commands import ENTITIES, IN_FLIGHT, ROUNDS, commands
from bench.measure import interleaved, result
from bench.pools import Counter
from tests.replication.pair import Pair, running_pair

TARGET = 0.9


async def _measure(pair: Pair, rounds: int) -> dict[str, Any]:
    await pair.synchronous()
    url = f"{pair.primary.url}&schema="
    async with ActorSystem(f"{url}required") as required, ActorSystem(f"{url}plain") as plain:
        await required.store.standby.require_standby(True)
        ours, theirs = ([system.get(Counter, f"pool-{n}") for n in range(ENTITIES)] for system in (required, plain))
        figures = await interleaved(lambda: commands(ours), lambda: commands(theirs), rounds=rounds)
    question = f"durable commands with a required standby, {IN_FLIGHT:,} in flight, against a plain synchronous one"
    return result(question, "1/s", *figures, target=TARGET)


def run(rounds: int = ROUNDS) -> dict[str, Any]:
    with running_pair() as pair:
        return actorkit.run(_measure(pair, rounds))
