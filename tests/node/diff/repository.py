"""A Git repository with revisions of a small program."""

import json
import os
import subprocess
import sys
from contextlib import chdir

from click.testing import CliRunner

from actorkit.cli.main import main
from tests.docs.pages import QUICK_PYTHONPATH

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
        await system.get(Cart, "long").buy(["tea"] * 1_233 + ["gin"] + ["tea"] * 200)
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
        environment = {**os.environ, "PYTHONPATH": f"{QUICK_PYTHONPATH}{os.pathsep}{root / 'src'}"}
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


def rows(report):
    return [tuple(each.values()) for each in report["entities"]]
