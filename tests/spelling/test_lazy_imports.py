"""Programs with lazy imports. Each needs a process, because an import happens once."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest

from tests.docs.pages import PROJECT
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.slow

MAIN = """
import asyncio, sys
from actorkit import ActorSystem, logs
{imports}

async def main():
    async with ActorSystem("sqlite:///journal.db", shards=2) as system:
        await system.served()
{body}

asyncio.run(main())
"""


@pytest.fixture
def write(tmp_path):
    def write(**modules):
        for name, text in modules.items():
            file = tmp_path / f"{name.replace('_in_', '/').replace('/init', '/__init__')}.py"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(dedent(text))

    return write


@pytest.fixture
def run(tmp_path):
    def run(imports, body, *options, fails=False):
        lines = "\n".join(f"        {line}" for line in dedent(body).splitlines())
        (tmp_path / "main.py").write_text(MAIN.format(imports=dedent(imports), body=lines))
        process = subprocess.run(
            [sys.executable, "-B", *options, "main.py"],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(PROJECT)},
            capture_output=True,
            text=True,
            timeout=2 * PATIENCE_S,
        )
        assert bool(process.returncode) == fails, process.stderr
        return process.stderr if fails else process.stdout.strip()

    return run


LOCKERS = """
from actorkit import State, StateActor, command
lazy from shop.rentals import Terms, rental

class Door(State):
    rentals: int = 0

class Locker(StateActor[Door]):
    @command
    def rent(self, id: str, terms: Terms | None = None) -> None:
        self.send(self.get(rental, id).start(self.entity_id))

    @command
    def count(self, more: int) -> int:
        self.state.rentals += more
        return self.state.rentals
"""
RENTALS = """
from dataclasses import dataclass
from actorkit import Run, workflow
from shop.lockers import Locker

@dataclass
class Terms:
    days: int

@workflow
async def rental(run: Run, locker: str) -> None:
    await run.get(Locker, locker).count(1)
"""


@pytest.mark.parametrize(
    ("options", "has_cycle_in_annotation"),
    [((), False), ((), True), (("-X", "lazy_imports=all"), True)],
    ids=["explicit", "explicit with a cycle", "all with a cycle"],
)
def test_a_program_that_imports_its_workflow_lazily_starts_again(write, run, options, has_cycle_in_annotation):
    lockers = LOCKERS if has_cycle_in_annotation else LOCKERS.replace(", terms: Terms | None = None", "")
    write(shop_in_init="from .lockers import Locker", shop_in_lockers=lockers, shop_in_rentals=RENTALS)
    for number in (1, 2):
        body = f"""
            await system.get(Locker, "a").rent("{number}")
            while (count := await system.get(Locker, "a").count(0)) < {number}:
                await asyncio.sleep(0.01)
            print(count)
        """
        assert run("lazy from shop import Locker", body, *options) == str(number)


def test_the_start_imports_a_module_that_has_actorkit_only_from_another_one(write, run):
    write(
        kit="from actorkit import Rejected, Run, workflow\nclass ShopError(Rejected): ...",
        flows="from kit import Run, workflow\n@workflow\nasync def ship(run: Run) -> None: ...",
        errors="from kit import ShopError\nclass SoldOut(ShopError): ...",
        reports="from kit import ShopError\nclass Report: ...",
    )
    body = 'print(*sorted({"errors", "flows", "reports"} & sys.modules.keys()))'
    assert run("lazy import errors, flows, reports", body) == "errors flows"


def test_no_module_hides_a_function_when_all_imports_are_lazy(run):
    imports = "import actorkit.testing.given\nfrom actorkit import workflow\nfrom actorkit.testing import given"
    assert (
        run(imports, "actorkit.testing.given\nprint(callable(workflow), callable(given))", "-X", "lazy_imports=all")
        == "True True"
    )


def test_the_start_imports_only_what_may_declare_something(write, run):
    write(
        pictures="raise SystemExit('slow to import')",
        reports="import a_missing_package\nimport actorkit",
        deep_in_space_in_errors="from actorkit import Rejected\nclass SoldOut(Rejected): ...",
        models="""
            from actorkit import Event, PersistentActor, State, StateActor
            from actorkit import applies, command, dependency, inject, query, step
            lazy import a_missing_package
            lazy import sqlalchemy
            lazy import pictures

            @dependency
            def engine() -> sqlalchemy.Engine: ...

            @step
            async def resize(size: int, *, tool: pictures.Tool | None = inject(engine)) -> int: ...

            class Count(State):
                total: int = 0

            class Told(Event): ...

            class Nothing(State):
                @applies(Told)
                def told(self, event: Told) -> None: ...

            class Teller(PersistentActor[Nothing, Told]):
                @command
                def tell(self) -> str:
                    return sqlalchemy.text("").text

            class Counter(StateActor[Count]):
                @command
                def add(self, rarely: bool) -> int:
                    if rarely:
                        a_missing_package.tell(sqlalchemy.__version__)
                    self.state.total += 1
                    return self.state.total

                @query
                def library(self) -> str:
                    return sqlalchemy.__version__
        """,
    )
    imports = """
        lazy import pictures, reports
        lazy from deep.space.errors import SoldOut
        lazy from main import main as again
        from models import Counter
    """
    body = """
        print(await system.get(Counter, "a").add(False))
        print(*sorted({"deep.space.errors", "main", "pictures", "sqlalchemy"} & sys.modules.keys()))
    """
    assert run(imports, body).split() == ["1", "deep.space.errors"]


@pytest.mark.parametrize(
    ("statement", "draw"),
    [("lazy import random", "random.randrange"), ("lazy from random import randrange", "randrange")],
)
def test_a_lazily_imported_random_value_fails_the_command(write, run, statement, draw):
    write(
        raffles=f"""
            from actorkit import Event, PersistentActor, State, applies, command
            {statement}

            class Drawn(Event): ...

            class Result(State):
                winner: int = 0

                @applies(Drawn)
                def drawn(self, event: Drawn) -> None:
                    self.winner = {draw}(10**9)

            class Raffle(PersistentActor[Result, Drawn]):
                @command
                def draw(self) -> None:
                    self.emit(Drawn())
        """
    )
    assert "draws a random value" in run(
        "from raffles import Raffle", 'await system.get(Raffle, "a").draw()', fails=True
    )


def test_a_posted_signal_finds_its_lazily_imported_class(write, run):
    write(
        signals="import dataclasses\n@dataclasses.dataclass\nclass Approval:\n    by: str",
        flows="""
            from actorkit import Run, workflow
            lazy from signals import Approval

            @workflow
            async def order(run: Run) -> str:
                return (await run.wait(Approval)).by
        """,
    )
    imports = "from flows import order\nfrom actorkit._node.admin.run_signals import encode_signal"
    posted = """print(order.runs.__posted__("signal", '{"name": "Approval", "value": {"by": "ann"}}')[1])"""
    typed = """print(encode_signal("Approval", '{"by": "ann"}', workflow=order))"""
    assert run(imports, posted) == run(imports, typed) == repr(b"\x81\xa2by\xa3ann")


def test_a_closure_may_change_a_lazily_imported_global(write, run):
    write(
        caches="SEEN = []",
        flows="""
            from actorkit import Run, workflow
            lazy from caches import SEEN

            @workflow
            async def note(run: Run) -> int:
                own = [1]

                async def first() -> int:
                    return len(own)

                await run.step("first", first)
                seen = SEEN

                async def second() -> None:
                    seen.append(1)

                await run.step("second", second)
                return 2
        """,
    )
    assert run("from flows import note", 'print(await asyncio.wait_for(system.get(note, "a")(), 20))') == "2"


def test_a_name_that_is_never_defined_fails_the_start(write, run):
    write(
        flows="""
            from typing import TYPE_CHECKING
            from actorkit import step

            @step
            async def price() -> Money: ...

            if TYPE_CHECKING:
                class Money: ...
        """
    )
    assert "An annotation of flows.price cannot be resolved" in run("import flows", "print()", fails=True)


TAXES = """
import json, pathlib
from actorkit import Event, PersistentActor, State, applies, command
from actorkit.projection import Table, key, on
lazy import club.money.rounding
lazy import club.other

RATES = frozendict(json.loads(pathlib.Path("rates.json").read_text()))

class Billed(Event):
    cents: int

class Nothing(State):
    @applies(Billed)
    def billed(self, event: Billed) -> None: ...

class Invoice(PersistentActor[Nothing, Billed]):
    @command
    def bill(self, cents: int) -> None:
        self.emit(Billed(cents))

class Taxes(Table):
    invoice: str = key()
    tax: int = 0
    parts: frozendict[str, int] = frozendict()

    @on(Billed)
    def billed(self, event: Billed) -> None:
        self.tax = club.money.rounding.rounded(event.cents * RATES["standard"] / 100)
        self.parts |= {"net": event.cents}
"""


def test_a_table_follows_a_frozendict_and_a_lazy_submodule(write, run, tmp_path):
    imports = "import sqlalchemy as sa\nfrom actorkit.projection import Projections\nfrom taxes import Invoice, Taxes"
    body = """
        await system.get(Invoice, "1").bill.options(idempotency_key="once")(110)
        async with Projections(system, "sqlite:///reports.db", [Taxes]) as tables:
            await tables.caught_up(Taxes, deadline_s=50)
            async with tables.engine.connect() as db:
                print(*(await db.execute(sa.select(tables.table(Taxes)))).one()[1:])
    """
    write(taxes=TAXES, club_in_init="", club_in_money_in_init="", club_in_other="")
    for percent, rounding, tax in [(91, "int", 100), (19, "int", 20), (19, "round", 21)]:
        (tmp_path / "rates.json").write_text(f'{{"standard": {percent}}}')
        write(club_in_money_in_rounding=f"def rounded(cents):\n    return {rounding}(cents)")
        assert run(imports, body) == f"{tax} {{'net': 110}}"


def test_a_worker_process_finds_its_lazily_imported_steps(write, run):
    write(
        farm_in_init="lazy from .steps import grow",
        farm_in_steps="""
            from actorkit import Run, Workers, step, workflow

            @step(on=Workers("field"))
            def grow(days: int) -> int:
                return 2 * days

            @workflow
            async def season(run: Run) -> int:
                return await grow(3)
        """,
    )
    body = """
        async with Worker(system, {"field": 1}, modules=["farm"]):
            print(await system.get(season, "s")())
    """
    assert run("from actorkit import Worker\nfrom farm.steps import season", body) == "6"


def test_a_module_with_only_tables_stays_lazy_and_one_with_a_rejection_does_not(write, run):
    write(
        reports="""
            from actorkit import ActorSystem
            from actorkit.errors import Unavailable
            from actorkit.projection import Projection
            class Sales(Projection): ...
        """,
        refusals="from actorkit.errors import Rejected\nclass SoldOut(Rejected): ...",
    )
    imports = "import actorkit.projection.projection\nlazy import refusals, reports"
    assert run(imports, 'print(*{"refusals", "reports"} & sys.modules.keys())').split() == ["refusals"]
