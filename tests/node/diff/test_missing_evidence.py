"""``actorkit diff`` says what it could not compare, and what has left the journal."""

import json
import subprocess
import sys

import pytest
from click.testing import CliRunner

from actorkit.cli.main import main
from tests.docs.pages import PROJECT

pytestmark = pytest.mark.slow

ACCOUNTS = """
from datetime import timedelta
from actorkit import *

class Paid(Event):
    cents: int

class Balance(State):
    cents: int = 0

    @applies(Paid)
    def paid(self, event: Paid) -> None:
        self.cents += event.cents

class Account(PersistentActor[Balance, Paid]):
    @command
    def pay(self, cents: int) -> None:
        self.emit(Paid(cents))
"""
CAMPAIGN = """
@workflow(keep=timedelta(days=1))
async def campaign(run: Run) -> None:
    pass
"""
INVOICE = CAMPAIGN.replace("days=1", "days=100").replace("campaign", "invoice")
FILL = """
import asyncio, sys
from tests.sharding.retention.kit import MovableClock
sys.path.insert(0, sys.argv[1])
from app import *

async def main():
    clock = MovableClock()
    async with ActorSystem(sys.argv[2], entities=[Account], shards=1, clock=clock) as system:
        await system.get(Account, "ann").pay(5)
        await system.get(Account, "bob").pay(0)
        await system.get(campaign, "c")()
        await system.get(invoice, "i")()
        clock.skip(days=5)
        await system.retention.sweep()

asyncio.run(main())
"""
ALL = ACCOUNTS + CAMPAIGN + INVOICE


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    root = tmp_path_factory.mktemp("evidence")
    (root / "app.py").write_text(ALL)
    url = f"sqlite:///{root}/journal.db"
    subprocess.run([sys.executable, "-B", "-c", FILL, root, url], cwd=PROJECT, check=True, timeout=100)
    return url


@pytest.fixture
def diff(url, tmp_path):
    def run(before, after, *arguments):
        for name, code in (("before", before), ("after", after)):
            (tmp_path / name).mkdir(exist_ok=True)
            (tmp_path / name / "app.py").write_text(code)
        revisions = [f"--{name}={tmp_path / name}" for name in ("before", "after")]
        result = CliRunner().invoke(main, ["diff", "--journal", url, "--app", "app", "--json", *revisions, *arguments])
        assert result.exit_code in (0, 1), result.output
        return result.exit_code, json.loads(result.stdout)

    return run


@pytest.mark.heavy
def test_a_workflow_may_be_dropped_once_retention_has_removed_its_runs(diff):
    status, report = diff(ALL, ACCOUNTS, "--type", "Account", "--type", "campaign")
    assert status == 1
    [problem] = report["problems"]
    assert problem.startswith("A node would refuse to start: invoice: no class has this name")
    assert "actorkit journal forget" in problem
    assert report["notes"] == ["Not compared, since deletion or retention has left none: campaign."]


@pytest.mark.heavy
def test_an_entity_that_neither_revision_can_replay_does_not_count_as_equal(diff):
    broken = ALL.replace("+= event.cents", "+= 100 // event.cents")
    status, report = diff(broken, broken)
    assert (status, report["entities_compared"], report["events_compared"]) == (1, 1, 1)
    (problem,) = report["problems"]
    assert problem.startswith("Neither revision can replay 1 of the Account entities")
    assert "Account/bob" in problem
    status, report = diff(broken, broken, "--ignore", "Account/bob")
    assert (status, report["entities_compared"]) == (0, 1)
