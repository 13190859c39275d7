"""``actorkit diff`` on the layouts and features of ordinary projects."""

import json
import os
import subprocess
import sys

import pytest

from tests.docs.pages import PROJECT
from tests.node.diff.repository import Repository, rows
from tests.support.dates import distant_yearly_cron

pytestmark = pytest.mark.slow

FILES = {
    ".gitignore": "*.db*\n.env\n_version.py\n",
    ".env": "SECRET=1",
    "_version.py": "",
    "fee.txt": "1",
    "libs/pricing/rates.py": "RATE = 1",
    "app.py": """
import asyncio
from datetime import datetime
from pydantic import BaseModel
from actorkit import ActorSystem, Cron, Event, Limit, PersistentActor, Rule, Run, State, applies, command, workflow
import _version, rates

open(".env").close()
FEE = int(open("fee.txt").read())

class Active(BaseModel): pass
class Blocked(BaseModel): pass
class Paid(Event): pass

class Account(State):
    cents: int = 0
    ceiling: float = float("inf")
    status: Active | Blocked | None = None

    @applies(Paid)
    def paid(self, event: Paid) -> None:
        self.cents += FEE * rates.RATE
        self.status = Active()

class Payer(PersistentActor[Account, Paid]):
    @command
    def pay(self) -> None:
        self.emit(Paid())
        self.delete()
        self.emit(Paid())

gate = Limit("gate", total=Rule(at_once=1))

@workflow
async def job(run: Run, tick: datetime) -> None:
    async with gate(run):
        await run.wait(str)

async def fill(url, cron):
    async with ActorSystem(url, shards=2, schedules={"daily": Cron(cron, "UTC").runs(job)}) as system:
        await system.get(Payer, "ann").pay()
        await system.get(job, "one").start(datetime.now().astimezone())
        while (await system.get(job, "one").status()).phase != "waiting" or not await system.store.read_stream(
            "actorkit.schedule/declared:daily", after=0, limit=1
        ):
            await asyncio.sleep(0.01)
""",
}


class Workspace(Repository):
    """An application with a data file, ignored files, and a library that is installed from the same repository."""

    def __init__(self, root):
        self.root, self.url = root, "sqlite:///app.db"
        self.edit()
        self.git("init", "-q")
        self.git("add", ".")
        self.git("commit", "-qm", "first")
        self.path = f"{PROJECT}{os.pathsep}{root / 'libs' / 'pricing'}"
        fill = f"import asyncio, app; asyncio.run(app.fill({self.url!r}, {distant_yearly_cron()!r}))"
        environment = {**os.environ, "PYTHONPATH": self.path}
        subprocess.run([sys.executable, "-B", "-c", fill], cwd=root, env=environment, check=True, timeout=100)

    def edit(self, changed="", old="", new=""):
        for name, text in FILES.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text.replace(old, new) if name == changed else text)


@pytest.fixture(scope="module")
def workspace(tmp_path_factory):
    return Workspace(tmp_path_factory.mktemp("workspace"))


@pytest.mark.heavy_cases("renamed model", "data file", "other model", "infinity")
@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        (("app.py", "Active", "Enabled"), []),
        (("fee.txt", "1", "2"), [(3, "Paid", "cents", "1", "2")]),
        (("libs/pricing/rates.py", "1", "3"), [(3, "Paid", "cents", "1", "3")]),
        (("app.py", "= Active()", "= Blocked()"), [(3, "Paid", "status['__model__']", "'Active'", "'Blocked'")]),
        (("app.py", '"inf"', '"-inf"'), [(2, "actorkit.Deleted", "ceiling", "inf", "-inf")]),
    ],
    ids=["renamed model", "data file", "library", "other model", "infinity"],
)
def test_each_revision_uses_its_own_files(workspace, monkeypatch, edit, expected):
    monkeypatch.setenv("PYTHONPATH", workspace.path)
    workspace.edit(*edit)
    result = workspace.run("--before=HEAD", "--app=app", "--json")
    assert result.exit_code == bool(expected), result.output
    report = json.loads(result.stdout)
    assert rows(report) == [("Payer/ann", *row) for row in expected]
    assert (report["runs_compared"], report["runs_held"], report["problems"], report["notes"]) == (1, 0, [], [])
    assert (workspace.root / ".env").exists()


def test_a_note_says_that_missing_modules_weaken_the_start_up_checks(workspace, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", workspace.path)
    workspace.edit()
    result = workspace.run("--before=HEAD", "--app=rates", "--ignore=Payer", "--ignore=job")
    assert result.exit_code == 0, result.output
    assert "start-up checks are incomplete" in result.stdout
