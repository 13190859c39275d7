"""The code of the guide to choosing an actor keeps its rules under concurrent calls."""

import pytest

from tests.docs.pages import blocks, save_files, shell

pytestmark = pytest.mark.slow

PAGE = "how-to/choose-an-actor.md"
SPENDING = """
import asyncio

from actorkit import ActorSystem, Rejected
from budget import Budget

async def paid(budget, team, key, cents=1):
    calls = (budget.spend(team, key, cents) for _ in range(50))
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert all(outcome is None or isinstance(outcome, Rejected) for outcome in outcomes)
    return outcomes.count(None)

async def main():
    async with ActorSystem("memory://") as system:
        acme = system.get(Budget, "acme")
        grants = {"organisation": 20, "team:a": 12, "team:b": 99, "key:1": 5, "key:2": 99, "key:3": 99}
        for level, cents in grants.items():
            await acme.grant(level, cents)
        assert await paid(acme, "a", "unknown") == 0
        assert await paid(acme, "a", "1", cents=-1) == 0
        assert await paid(system.get(Budget, "other"), "a", "1") == 0
        assert await paid(acme, "a", "1") == 5
        assert await paid(acme, "a", "2") == 12 - 5
        assert await paid(acme, "b", "3") == 20 - 12

asyncio.run(main())
"""
SIGNUP = """
import asyncio

from actorkit import *
from actorkit.testing import ActorSystems

class Address(State):
    email: str = ""
    status: str = "unknown"

@step
async def accepts_mail(email: str) -> bool:
    is_valid = email.endswith("@example.com")
    await asyncio.sleep(1 if is_valid else 5)  # On virtual time: the stale answer comes last.
    return is_valid

{fragment}
async def main():
    system = await systems(Profile)
    await system.get(Profile, "ann").change_email("ann@example.org")
    await system.get(Profile, "ann").change_email("ann@example.com")
    await asyncio.sleep(10)
    assert await system.get(Profile, "ann").status() == "valid"

systems = ActorSystems()
systems.run(main())
"""
STATUS = """
    @query
    def status(self) -> str:
        return self.state.status

@workflow"""


def test_each_level_of_the_budget_stops_concurrent_spending(tmp_path):
    save_files(PAGE, tmp_path)
    (tmp_path / "spending.py").write_text(SPENDING)
    shell("python spending.py", tmp_path)


def test_a_stale_answer_from_outside_is_ignored(tmp_path):
    (fragment,) = blocks(PAGE, "py")
    (tmp_path / "signup.py").write_text(SIGNUP.format(fragment=fragment.replace("\n@workflow", STATUS)))
    shell("python signup.py", tmp_path)
