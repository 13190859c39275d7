"""``actorkit diff`` on a real repository and a real journal."""

import json
import os
import sqlite3
import subprocess
import sys
from contextlib import chdir, closing

import pytest
from click.testing import CliRunner

from actorkit.cli.main import main
from tests.docs.pages import PROJECT

SHOP = """
import asyncio
from actorkit import *
from .rules import price

print("importing prints")

class Bought(Event):
    item: str
    count: int

class Basket(State):
    cents: int = 0
    items: dict[str, int] = field(default_factory=dict)
    tags: set[str] = field(default_factory=set)

    @applies(Bought)
    def bought(self, event: Bought) -> None:
        self.cents += price(event.item) * event.count
        self.items[event.item] = event.count
        self.tags.add(event.item)

class Cart(PersistentActor[Basket, Bought]):
    @command
    def buy(self, items: list[str]) -> None:
        for item in items:
            self.emit(Bought(item, 1))

    @command
    def empty(self) -> None:
        self.delete()

@step
async def charge(cents: int) -> None:
    open("charges", "a").write("x")

@workflow
async def checkout(run: Run, cents: int) -> None:
    await charge(cents)
    await run.wait(str)

async def fill(url):
    async with ActorSystem(url, shards=2) as system:
        await system.get(Cart, "long").buy(["tea"] * 12_344 + ["gin"] + ["tea"] * 200)
        await system.get(Cart, "plain").buy(["tea", "jam"])
        await system.get(Cart, "[red]\\u00e9").buy(["tea", "gin"])
        await system.get(Cart, "emptied").buy(["gin"])
        await system.get(Cart, "emptied").empty()
        await system.get(Cart, "emptied").buy(["tea"])
        for id, cents in [("small", 5), ("large", 500), ("finished", 500)]:
            await system.get(checkout, id).start(cents)
            while (await system.get(checkout, id).status()).phase != "waiting":
                await asyncio.sleep(0.01)
        await system.get(checkout, "finished").signal("go")
        await system.get(checkout, "finished").result()
"""
RULES = "def price(item):\n    return 3\n"
DEARER_GIN = "def price(item):\n    return 4 if item == 'gin' else 3\n"


class Repository:
    """A package in the src layout, with one commit, and a journal that it has written."""

    def __init__(self, root, url):
        self.root, self.url, self.package = root, url, root / "src" / "shop"
        self.package.mkdir(parents=True)
        self.reset()
        self.git("init", "-q")
        self.git("add", ".")
        self.git("commit", "-qm", "first")
        fill = f"import asyncio, shop.domain; asyncio.run(shop.domain.fill({url!r}))"
        environment = {**os.environ, "PYTHONPATH": f"{PROJECT}{os.pathsep}{root / 'src'}"}
        subprocess.run([sys.executable, "-B", "-c", fill], cwd=root, env=environment, check=True, timeout=100)

    def git(self, *arguments):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
        return subprocess.check_output(["git", *identity, *arguments], cwd=self.root, text=True)

    def reset(self, domain=SHOP, rules=RULES):
        for name, text in [("__init__.py", ""), ("domain.py", domain), ("rules.py", rules)]:
            (self.package / name).write_text(text)

    def run(self, *arguments):
        with chdir(self.root):
            return CliRunner().invoke(main, ["diff", "--journal", self.url, *arguments], catch_exceptions=False)

    def diff(self, *arguments, domain=SHOP, rules=RULES):
        self.reset(domain, rules)
        result = self.run("--before", "HEAD", "--json", *arguments)
        assert result.exit_code in (0, 1), result.output
        return result.exit_code, json.loads(result.stdout)


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    root = tmp_path_factory.mktemp("diff")
    return Repository(root, f"sqlite:///{root}/shop.db")


def rows(report):
    return [tuple(each.values()) for each in report["entities"]]


def finds_both_kinds(repository):
    capped = SHOP.replace("await charge(cents)", "await charge(min(cents, 100))")
    status, report = repository.diff(domain=capped, rules=DEARER_GIN)
    assert status == 1
    assert rows(report) == [
        ("Cart/[red]é", 2, "Bought", "cents", "6", "7"),
        ("Cart/long", 12_345, "Bought", "cents", "37035", "37036"),
    ]
    assert [each["run"] for each in report["runs"]] == ["checkout/large"]
    assert "charge" in report["runs"][0]["why"]
    assert (report["entities_compared"], report["runs_compared"]) == (4, 2)
    assert (repository.root / "charges").read_text() == "xxx"


def test_it_names_the_first_event_and_field_and_the_held_run_and_changes_nothing(repository, monkeypatch):
    # As an editable install would: the working tree must not shadow the old revision.
    monkeypatch.setenv("PYTHONPATH", str(repository.root / "src"))

    def dump():
        with closing(sqlite3.connect(repository.root / "shop.db")) as db:
            return list(db.iterdump()), (repository.root / ".git" / "index").read_bytes()

    before = dump()
    finds_both_kinds(repository)
    assert dump() == before


@pytest.mark.slow
def test_the_same_on_postgres(postgres, tmp_path):
    finds_both_kinds(Repository(tmp_path, f"{postgres.url}&schema={postgres.new_schema()}"))


@pytest.mark.slow
def test_a_refactoring_a_new_field_and_a_versioned_workflow_change_pass(repository):
    domain = SHOP.replace("    cents: int = 0\n", "    cents: float = 0.0\n    extra: int = 0\n")
    domain = domain.replace("@workflow", "@workflow(version=2)")
    domain = domain.replace("await charge(cents)", "await charge(cents if run.version < 2 else 1)")
    status, report = repository.diff(domain=domain)
    assert (status, report["entities"], report["runs"]) == (0, [], [])
    assert "Cart.extra" in report["notes"][0]


@pytest.mark.slow
def test_an_event_that_the_new_code_cannot_apply_and_a_removed_workflow_are_findings(repository):
    domain = SHOP.replace("async def checkout", "async def renamed")
    status, report = repository.diff("--limit=1", domain=domain, rules="def price(item):\n    return {'tea': 3}[item]")
    assert (status, report["entities_differing"]) == (1, 3)
    ((entity, version, _, _, before, after),) = rows(report)
    assert (entity, version, before) == ("Cart/[red]é", 2, "no error")
    assert "KeyError" in after
    assert any("checkout" in problem for problem in report["problems"])


@pytest.mark.slow
def test_an_incompatible_event_is_reported_as_a_refusal_to_start(repository):
    status, report = repository.diff(
        "--limit=0", domain=SHOP.replace("    count: int\n", "    count: int\n    x: int = 0\n")
    )
    assert (status, report["entities_differing"]) == (1, 0)
    assert "refuse to start" in report["problems"][0]


@pytest.mark.slow
def test_an_ignored_field_passes_and_a_nested_one_is_named(repository):
    domain = SHOP.replace("[event.item] = event.count", "[event.item] = event.count + (event.item == 'jam')")
    _, report = repository.diff("--ignore=Cart.cents", "--type=Cart", domain=domain, rules=DEARER_GIN)
    assert (rows(report), report["runs_compared"]) == ([("Cart/plain", 2, "Bought", "items['jam']", "1", "2")], 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "rules", "named"),
    [
        (["--before=--output=x"], RULES, "--output=x"),
        (["--before=HEAD"], "def price(", "SyntaxError"),
        (["--before=HEAD", "--app=shop.rules"], RULES, "Cart"),
        (["--before=HEAD"], "import os\ndef price(item):\n    os._exit(0)", "crashed"),
    ],
)
def test_a_comparison_that_cannot_be_made_has_status_2(repository, arguments, rules, named):
    repository.reset(rules=rules)
    result = repository.run(*arguments)
    assert (result.exit_code, result.stdout) == (2, "")
    assert named in result.stderr
