"""A new idempotency key costs no more on an entity with ten times the old keys, also just after its activation."""

import asyncio
from collections import Counter

import pytest

from actorkit import command
from actorkit.testing import ActorSystems
from tests.costs.counting import counted_calls, counting_journal
from tests.costs.growth import assert_no_growth
from tests.transactions.bank import Wallet

pytestmark = pytest.mark.thorough

OLD_KEYS = 2_500
NEW_KEYS = 200


class Turnstile(Wallet, name="growth-turnstile"):
    @command
    def turn(self) -> None:
        """Emits nothing, so that no replay is counted."""


async def turn(system, keys, callers):
    turnstile = system.get(Turnstile, "a")
    left = iter(keys)

    async def caller():
        for key in left:
            await turnstile.turn.options(idempotency_key=f"{key}")()

    await asyncio.gather(*(caller() for _ in range(callers)))


async def costs_after_restarts(systems, old_keys):
    """The costs for each number of callers. They share the old keys, which take long to store."""
    costs = Counter()
    journal = counting_journal(costs)
    system = await systems(Turnstile, journal=journal)
    await system.get(Turnstile, "a").deposit(1)
    await turn(system, range(old_keys), 500)
    await system.stop()
    await asyncio.sleep(3 * 86_400)
    measured = []
    for callers in (10, 100):
        system = await systems(Turnstile, journal=journal)
        await system.get(Turnstile, "a").balance()
        costs.clear()
        first = old_keys + len(measured) * NEW_KEYS
        with counted_calls() as calls:
            await turn(system, range(first, first + NEW_KEYS), callers)
            await asyncio.sleep(1)
        costs["calls"] = calls.total()
        costs["filter bytes"] = system.region.services.memory.keys_bytes
        measured.append(costs.copy())
        await system.stop()
    return measured


def test_new_keys_after_a_restart():
    costs = []
    for old_keys in (OLD_KEYS, 10 * OLD_KEYS):
        systems = ActorSystems()
        costs.append(systems.run(costs_after_restarts(systems, old_keys)))
    for small, large in zip(*costs, strict=True):
        assert small["read_fingerprints"] > 0
        assert_no_growth(small, large, "calls", "find_keys", "read_fingerprints", "filter bytes")
