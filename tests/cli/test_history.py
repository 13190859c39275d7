"""``actorkit history`` and the console show an entity's rejections among its events."""

import asyncio
import json
import re
from contextlib import suppress

import pytest

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, Rejected, State, StateActor, applies, command, field
from actorkit._node.admin import fields, rejections
from actorkit._node.console.rendering import url
from actorkit.journal.records import LOG_END
from actorkit.operations.access import operator_token
from tests.cli import kit
from tests.node.console.visitor import Visitor


class Spent(Event, name="history-spent"):
    cents: int
    note: str


class Left(State):
    cents: int = 100
    notes: list[str] = field(default_factory=list)

    @applies(Spent)
    def spent(self, event: Spent) -> None:
        self.cents -= event.cents
        self.notes.append(event.note)


class UsedUp(Rejected, code="history-used-up"): ...


class Malformed(Rejected, code="history-malformed"):
    def __init__(self, problems: list[str]) -> None:
        super().__init__("The amount is malformed.")
        self.details = problems


class Budget(PersistentActor[Left, Spent], name="history-budget"):
    @command
    def spend(self, cents: int) -> None:
        if cents < 0:
            raise Malformed(["negative"])
        if cents > self.state.cents:
            raise UsedUp("The budget is <used> up.", left=self.state.cents)
        self.emit(Spent(cents, ""))

    @command
    def note(self, count: int) -> None:
        self.emit(*[Spent(0, f"{number:0100}") for number in range(count)])


class Seats(State):
    taken: int = 0


class Bench(StateActor[Seats], name="history-bench"):
    @command
    def spend(self, cents: int) -> None:
        if cents > 100:
            raise Rejected("The bench is full.")
        self.state.taken += 1


@pytest.fixture
def journal(request, tmp_path):
    if getattr(request, "param", "sqlite") == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    server = request.getfixturevalue("postgres")
    return f"{server.url}&schema={server.new_schema()}"


@pytest.fixture
async def system(journal, monkeypatch):
    monkeypatch.setenv("ACTORKIT_JOURNAL", journal)
    async with ActorSystem(journal, shards=2, operations="127.0.0.1:0") as system:
        yield system


async def spend(entity, **cents_by_key):
    for key, cents in cents_by_key.items():
        with actorkit.context(request=f"request-{key}"), suppress(Rejected):
            await entity.spend.options(idempotency_key=key)(cents)


async def history(entity, *options):
    result = await kit.command("history", entity, "--app", __name__, *options)
    assert result.exit_code == 0, result.output
    return result.stdout


async def entries(entity, *options):
    return [json.loads(line) for line in (await history(entity, "--json", *options)).splitlines()]


async def keys(entity, *options):
    return "".join(entry["key"] for entry in await entries(entity, *options))


async def test_a_history_shows_rejections_among_the_events(system):
    await spend(system.get(Budget, "acme"), a=101, b=80, c=80, d=10, e=11)
    listed = await entries("history-budget/acme")
    assert [(entry["key"], entry["version"]) for entry in listed] == [("a", 0), ("b", 1), ("c", 1), ("d", 2), ("e", 2)]
    assert listed[2]["by"] == "spend"
    assert listed[2]["context"] == {"request": "request-c"}
    reason = "The budget is <used> up."
    assert listed[2]["rejection"] == {"code": "history-used-up", "reason": reason, "details": {"left": 20}}
    assert "rejection" not in listed[1]
    shown = await history("history-budget/acme")
    assert re.search(rf"(?s)cents = 20.*rejected: {reason}.*key 'c'.*left=20.*request-c.*cents = 10", shown)


async def test_a_rejection_may_have_details_that_are_no_mapping(system):
    await spend(system.get(Budget, "acme"), a=-1)
    (entry,) = await entries("history-budget/acme")
    assert entry["rejection"]["details"] == {"details": ["negative"]}


@pytest.mark.thorough
@pytest.mark.parametrize("journal", ["sqlite", pytest.param("postgres", marks=pytest.mark.slow)], indirect=True)
@pytest.mark.parametrize("recent", [2, 1_000])
async def test_last_and_since_choose_among_events_and_rejections(system, monkeypatch, recent):
    monkeypatch.setattr(rejections, "_RECENT_RECORDS", recent)
    monkeypatch.setattr(rejections, "_PAGE_RECORDS", 2)
    name = "history-budget/acme"
    await spend(system.get(Budget, "acme"), a=101, b=80, c=80, d=81, e=10, f=1, g=11, h=12)
    for last in range(1, 10):
        assert await keys(name, "--last", str(last)) == "abcdefgh"[-last:]
    for index, entry in enumerate(await entries(name)):
        assert await keys(name, "--since", entry["time"]) == "abcdefgh"[index:]
    assert await keys(name, "--since", "2") == "efgh"
    assert await keys(name, "--since", "2", "--last", "6") == "efgh"
    assert await keys(name, "--since", "2", "--last", "3") == "fgh"
    assert await keys(name, "--since", "4") == ""
    assert await keys(name, "--since", "9999-01-01") == ""
    assert await keys(name, "--since", "0001-01-01") == "abcdefgh"
    assert "state: cents=9" in await history(name, "--last", "1")
    for wrong in (["--last", "0"], ["--since", "noon"], ["--at", "1", "--last", "1"]):
        assert (await kit.command("history", name, *wrong)).exit_code == 2


@pytest.mark.thorough
async def test_rejections_are_shown_without_events_for_a_state_actor_and_for_a_transaction(system):
    await spend(system.get(Budget, "new"), a=101)
    assert await keys("history-budget/new") == "a"
    await spend(system.get(Bench, "park"), a=1, b=101, c=1, d=101)
    assert await keys("history-bench/park") == "bcd"
    assert await keys("history-bench/park", "--last", "2") == "cd"
    with pytest.raises(UsedUp):
        await system.atomically(
            system.get(Budget, "x").spend(1), system.get(Budget, "y").spend(101), idempotency_key="t"
        )
    assert re.search(r"rejected: The budget .*\n +by spend in transaction", await history("history-budget/y"))
    assert "aborted by history-budget/y: The budget is <used> up." in await history("history-budget/x")


@pytest.mark.thorough
async def test_the_console_shows_rejections_among_the_events(system):
    async def page(name, **query):
        answer = await visitor.get(url("/entity", id=name, **query))
        assert answer.status == 200
        assert "<used>" not in answer.html
        return answer.text

    visitor = Visitor(system)
    await visitor.post("/sign-in", {"name": "ann", "token": operator_token(system.store.secret)})
    budget = system.get(Budget, "acme")
    await spend(budget, a=101)
    assert "rejected The budget is <used> up." in await page("history-budget/acme")
    await spend(budget, b=80, c=80, d=10, e=11)
    assert re.findall(r"request-(\w)", await page("history-budget/acme")) == list("edcba")
    assert re.findall(r"request-(\w)", await page("history-budget/acme", version=1)) == list("dcba")
    await spend(budget, f=1)
    assert re.findall(r"request-(\w)", await page("history-budget/acme", version=1)) == list("fedcba")
    await asyncio.gather(*[spend(budget, **{f"many{number}": 50}) for number in range(30)])
    crowded = await page("history-budget/acme")
    assert crowded.count("history-used-up") == 20
    assert "Earlier rejections" in crowded
    await spend(system.get(Bench, "park"), a=101, b=1)
    assert "The bench is full." in await page("history-bench/park")


@pytest.mark.thorough
async def test_the_cost_of_a_history_grows_like_its_output(system, monkeypatch):
    def plain(state):
        copied.append(len(state.notes))
        return convert(state)

    convert = fields.plain
    monkeypatch.setattr(fields, "plain", plain)
    monkeypatch.setattr(fields, "STATE_MAX_BYTES", 0)
    costs = []
    for count in (200, 2_000):
        copied = []
        await system.get(Budget, str(count)).note(count)
        shown = await history(f"history-budget/{count}")
        costs.append(sum(copied))
        assert re.findall(r"notes\[(\d+)\] inserted", shown) == [str(number) for number in range(count)]
        assert "together changed" in shown
    assert costs[1] < 12 * costs[0]
    assert "together" not in await history("history-budget/200", "--changes")
    assert "together" not in await history("history-budget/2000", "--last", "20")


@pytest.mark.thorough
@pytest.mark.parametrize("journal", ["sqlite", pytest.param("postgres", marks=pytest.mark.slow)], indirect=True)
async def test_paging_finds_each_rejection_once_however_many_calls_lie_between(system, monkeypatch):
    monkeypatch.setattr(rejections, "_CALLS_AT_ONCE", 3)
    cents = [101, 101, 101, 101, 101, 0, 0, 0, 0, 0, 0, 0, 0, 101, 0, 101, 0, 0, 0, 0, 0, 0, 0]
    budget = system.get(Budget, "acme")
    await asyncio.gather(*[spend(budget, **{str(key): each}) for key, each in enumerate(cents)])
    found = []
    before = LOG_END
    while before is not None:
        page = await rejections.rejections_before(system.store, "history-budget/acme", before, limit=2, calls_max=6)
        found += [int(record.key) for record in page.records]
        before = page.rest
    assert sorted(found) == [0, 1, 2, 3, 4, 13, 15]
