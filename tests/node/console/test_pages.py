"""The console over plain HTTP, on one node in this process."""

import html
import json
import re
import subprocess
import sys
from datetime import UTC, date, datetime, timedelta
from types import SimpleNamespace

import aiohttp
import msgspec
import pydantic
import pytest
import pytest_asyncio
from click.testing import CliRunner
from structlog.testing import capture_logs
from yarl import URL

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, Run, Sealed, State, applies, command, step, workflow
from actorkit._node.admin.run_timeline import read_run
from actorkit._node.console.pages import ROUTES
from actorkit._node.console.rendering import url
from actorkit.cli.main import main
from actorkit.errors import ConfigurationError
from actorkit.journal.archive import archive_journal
from actorkit.operations.access import operator_token
from actorkit.operations.sessions import SESSION_S, Signer
from actorkit.projection import Projections
from tests.node.console.bank import HOSTILE, SCHEDULES, ConAccount, ConTotals, con_buggy, con_order
from tests.node.console.kit import fill, reaches
from tests.node.console.visitor import Visitor, bearer, links
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")
ACTIONS = [route.path for route in ROUTES if route.access == "act"]


class Address(pydantic.BaseModel):
    city: str
    since: date


class ConRegistered(Event):
    name: Sealed[str]
    age: int
    address: Address


class Person(State):
    name: Sealed[str] | None = None
    age: int = 0
    rooms: dict[int, Address] = msgspec.field(default_factory=dict)

    @applies(ConRegistered)
    def registered(self, event: ConRegistered) -> None:
        self.name, self.age, self.rooms[event.age] = event.name, event.age, event.address


class ConCustomer(PersistentActor[Person, ConRegistered], name="con-customer"):
    @command
    def register(self, name: Sealed[str], age: int, address: Address) -> None:
        self.emit(ConRegistered(name, age, address))


@step
async def con_echo(value: int) -> int:
    return value


@step(on=actorkit.Workers("con-scanners"))
async def con_scan() -> None:
    pass


@workflow
async def con_long(run: Run, steps: int) -> str:
    for number in range(steps):
        await con_echo(2**62 + number)
    return "x" * 500_000


@workflow
async def con_again(run: Run, left: int) -> int:
    if left:
        run.again(con_again, left - 1)
    return left


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def bank(tmp_path_factory):
    directory = tmp_path_factory.mktemp("bank")
    journal, tables = (f"sqlite:///{directory}/{name}.db" for name in ("journal", "tables"))
    async with (
        ActorSystem(journal, shards=4, operations="127.0.0.1:0", schedules=SCHEDULES) as system,
        Projections(system, tables, [ConTotals]) as projections,
    ):
        await fill(system, directory / "fix")
        await system.get(con_scan.options(key=HOSTILE), HOSTILE).start()
        await reaches(system.get(con_scan, HOSTILE), "waiting")
        await system.get(ConAccount, "unlucky").deposit(13, "thirteen")
        await projections.caught_up(ConTotals)
        yield SimpleNamespace(system=system, journal=journal, tables=tables, fix=str(directory / "fix"))


@pytest.fixture
def visitor(bank):
    return Visitor(bank.system)


@pytest.mark.thorough
async def test_links_lead_to_pages_on_which_hostile_text_stays_text(visitor):
    await visitor.sign_in()
    waiting, seen = [url()], set()
    while waiting:
        link = waiting.pop()
        # One page of each kind, with and without hostile text.
        kind = URL(link).path, frozenset(URL(link).query), "pwned" in link
        if kind not in seen:
            seen.add(kind)
            answer = await visitor.get(link)
            assert answer.status in (200, 303), (link, answer.text)
            assert "script-src 'self';" in answer.headers["Content-Security-Policy"]
            if answer.headers.get("Content-Type", "").startswith("text/html"):
                assert not re.search('<img src=x|onerror="|[\x00\u202e]', answer.html), link
            waiting += links(answer)
    unlinked = {url(route.path) for route in ROUTES if route.method == "GET"} - {path for path, _, _ in seen}
    assert unlinked == {url("/search"), url("/sign-in")}


async def test_the_overview_lists_what_needs_a_person(visitor):
    text = (await visitor.get(url())).text
    for finding in ("con_buggy runs are held", "1 message was rejected", "Projection con_totals has 2 dead letters"):
        assert finding in text


async def test_an_event_shows_its_changes_its_user_and_its_cause(visitor):
    ann = (await visitor.get(url("/entity", id="con-account/ann", version=2))).text
    assert "cents was 100 → is 150" in ann
    assert 'notes.gift is {"cents":50,"times":1}' in ann
    assert "user clerk-7" in ann
    assert "reminder monthly fee withdraw cents 1" in ann
    assert "caused by con-account/ann #3" in (await visitor.get(url("/entity", id="con-account/bob"))).text


async def test_a_deleted_entity_says_so_and_keeps_its_past(bank, visitor):
    account = bank.system.get(ConAccount, "closed")
    await account.deposit(7)
    await account.close()
    assert "State at version 2 deleted" in (await visitor.get(url("/entity", id="con-account/closed"))).text
    assert "Deleted entities are not listed" in (await visitor.get(url("/entities", type="con-account", q="clos"))).text
    assert (await visitor.get(url("/search", q="con-account/closed"))).status == 303
    past = await visitor.get(url("/entity", id="con-account/closed", version=1, format="json"))
    assert json.loads(past.html)["state"]["cents"] == 7


async def test_a_sealed_value_stays_sealed_and_survives_a_what_if(bank, visitor):
    name, entity = Sealed(b"ciphertext"), "con-customer/c-1"
    await bank.system.get(ConCustomer, "c-1").register(name, 30, Address(city="Faro", since=date(2020, 1, 2)))
    page = await visitor.get(url("/entity", id=entity))
    assert f"name {name!r} (changed)" in page.text
    assert '30 {city: "Faro", since: "2020-01-02"}' in page.text
    assert "__sealed__" not in page.html
    form = await visitor.get(url("/what-if", id=entity, op="change", at=1))
    fields = html.unescape(re.search(r"<textarea.*?>(.*)</textarea>", form.html, re.DOTALL)[1])
    edit = {
        "id": entity,
        "op": "change",
        "at": "1",
        "event": "ConRegistered",
        "fields": fields.replace("Faro", "Porto"),
    }
    page = await visitor.get((await visitor.post("/what-if", edit)).headers["Location"])
    assert 'What if rooms["30"].city "Faro" "Porto" State after' in page.text


@pytest.mark.thorough
async def test_a_long_run_with_a_large_result_has_small_pages_and_exact_numbers(bank, visitor):
    await bank.system.get(con_long, "l-1")(250)
    last = await visitor.get(url("/run", id="con_long/l-1"))
    assert "53 to 252 of 252" in last.text
    assert str(2**62 + 249) in last.text
    assert len(last.html) < 300_000
    assert json.loads((await visitor.get(links(last, "Open as JSON")[0])).html) == "x" * 500_000
    assert "steps 250" in (await visitor.get(links(last, "Earlier")[0])).text


async def test_a_run_that_began_again_links_to_its_previous_history(bank, visitor):
    await bank.system.get(con_again, "a-1")(2)
    page = await visitor.get(url("/run", id="con_again/a-1"))
    for left in (0, 1):
        assert f"left {left}" in page.text
        page = await visitor.get(links(page, "Previous history")[0])
    assert "left 2" in page.text
    assert not links(page, "Previous history")


async def test_a_large_state_is_shown_in_pages_with_its_change_first(bank, visitor):
    account = bank.system.get(ConAccount, "many notes")
    for number in range(130):
        await account.deposit(1, f"note{number}")
    page = await visitor.get(url("/entity", id="con-account/many notes"))
    assert re.search(r"130 entries note129 .* note0 ", page.text)
    shown = set()
    while more := links(page, "Show"):
        page = await visitor.get(more[0])
        shown |= set(re.findall(r'"key">(note\d+)<', page.html))
    assert len(shown) == 130


async def test_lists_are_paged_without_gaps(bank, visitor):
    ids = {f"paged {number}" for number in range(60)}
    for id in ids:
        await bank.system.get(ConAccount, id).deposit(1)
    first = await visitor.get(url("/entities", type="con-account", q="paged"))
    second = await visitor.get(links(first, "Next page")[0])
    assert sorted(re.findall(r">(paged \d+)<", first.html + second.html)) == sorted(ids)
    assert not links(second, "Next page")


async def test_a_run_is_a_timeline(bank):
    entries = (await read_run(bank.system.store, "con_order/o-1")).entries
    assert [(each.kind, each.title, each.status) for each in entries] == [
        ("run", "Started", ""),
        ("step", "con-account/shop.withdraw", "completed"),
        ("timer", "Timer", "fired"),
        ("child", "con_pack/o-1", "started"),
        *[("wait", each.title, "") for each in entries if each.title == "Waits for run con_pack/o-1"],
        ("child", "con_pack/o-1", "completed"),
        ("attempt", "con_flaky#1", "attempt 1 failed"),
        ("step", "con_flaky", "completed"),
        *[("wait", each.title, "") for each in entries if each.title.startswith("Waits for signal")],
    ]
    assert entries[0].value == {"account": "shop", "cents": 10, "failures": 1}


async def test_a_compensation_is_told_apart_from_a_step_of_the_same_name(bank):
    entries = (await read_run(bank.system.store, "con_refused/r-1")).entries
    assert [(each.kind, each.key.rpartition(".")[2], each.status) for each in entries if each.key] == [
        ("step", "withdraw#1", "completed"),
        ("step", "deposit#1", "completed"),
        ("step", "withdraw#2", "rejected"),
        ("compensation", "deposit#2", "completed"),
    ]


async def test_a_bulk_action_skips_a_run_that_has_left_the_phase(bank, visitor):
    run = bank.system.get(con_order, "moved on")
    await run.start("shop", 1)
    await reaches(run, "waiting")
    await visitor.sign_in()
    answer = await visitor.post("/runs/action", {"action": "terminate", "phase": "held", "ref": "con_order/moved on"})
    assert "0 runs terminated, 1 unchanged" in answer.text
    assert (await run.status()).phase in ("waiting", "running")


async def test_an_action_is_logged_with_who_and_what(bank, visitor):
    run = bank.system.get(con_buggy, "logged")
    await run.start(bank.fix, "bug")
    await reaches(run, "held")
    await visitor.sign_in()
    with capture_logs() as lines:
        answer = await visitor.post("/runs/action", {"action": "terminate", "ref": "con_buggy/logged", "reason": "x"})
    assert answer.headers["Location"] == url("/run", id="con_buggy/logged", done="terminate")
    (line,) = (line for line in lines if line["event"] == "console.action")
    assert (line["who"], line["action"], line["targets"]) == ("ann", "run.terminate", ["con_buggy/logged"])


@pytest.mark.thorough
@pytest.mark.parametrize("path", ACTIONS)
async def test_an_action_needs_the_token_a_csrf_token_and_our_own_origin(bank, visitor, path):
    assert (await Visitor(bank.system, is_stranger=True).post(path)).headers["Location"] == url("/sign-in")
    await visitor.sign_in()
    for headers in ({"Origin": "http://other.test"}, {"Sec-Fetch-Site": "same-site"}):
        assert "Request blocked" in (await visitor.post(path, headers=headers)).text
    assert (await visitor.post(path)).status in (400, 404)
    visitor.csrf = (await Visitor(bank.system).sign_in()).csrf
    assert "The form has expired" in (await visitor.post(path)).text


@pytest.mark.parametrize("headers", [{}, {"Host": "rebound.test"}])
async def test_a_visitor_views_only_with_the_token(bank, headers):
    visitor = Visitor(bank.system, is_stranger=True)
    page = url("/entity", id="con-account/ann")
    answer = await visitor.get(page, headers)
    assert (answer.status, answer.headers["Location"]) == (303, url("/sign-in", next=page))
    assert "Served by" not in (await visitor.get(answer.headers["Location"], headers)).text
    assert (await visitor.post("/sign-in", {"name": "eve", "token": "0" * 64}, headers)).status == 403
    assert not visitor.cookies
    token = operator_token(bank.system.store.secret)
    assert (await visitor.get(page, {**headers, "Authorization": f"Bearer {token}"})).status == 200
    answer = await visitor.post("/sign-in", {"name": "ann", "token": f" {token}\n", "next": page}, headers)
    assert answer.headers["Location"] == page
    assert "HttpOnly" in answer.headers["Set-Cookie"]
    assert (await visitor.get(page, headers)).status == 200
    assert (await visitor.get("/cluster/activity", headers)).status == 401


@pytest.mark.parametrize("wanted", ["//other.test/console", "https://other.test", "/console/\r\nX: y", "/metrics"])
async def test_signing_in_leads_only_to_the_console(bank, visitor, wanted):
    fields = {"name": "ann", "token": operator_token(bank.system.store.secret), "next": wanted}
    assert (await visitor.post("/sign-in", fields)).headers["Location"] == "/console"


async def test_a_session_expires_and_belongs_to_one_journal():
    signer = Signer("token")
    cookie = signer.new_cookie("Zoë", 100)
    assert signer.session_of(cookie, 99 + SESSION_S).name == "Zoë"
    assert signer.session_of(cookie, 100 + SESSION_S) is None
    assert Signer("other").session_of(cookie, 100) is None
    assert signer.session_of(f"x{cookie}", 100) is None
    assert Signer("").session_of(Signer("").new_cookie("anyone", 100), 100) is None


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/nothing", 404),
        ("/static/../app.py", 404),
        ("/entity", 400),
        ("/entity?id=no-slash", 400),
        ("/entity?id=con-account/%ff", 400),
        ("/entity?id=con-account/nobody", 404),
        ("/entity?id=con-account/ann&version=-1", 400),
        ("/entity?id=con-account/ann&version=99", 404),
        (f"/entity?id=con-account/ann&version={'9' * 30}", 400),
        ("/entity?id=con-account/ann&at=yesterday", 400),
        ("/entity?id=con-account/ann&at=0001-01-01T00:00%2B05:00", 400),
        ("/entity?id=con-account/ann&path=%7B", 400),
        ("/entity?id=con-account/ann&path=%5B%22cents%22,3%5D&offset=999", 200),
        ("/entities?type=%00/&q=%00&after=%00", 200),
        ("/what-if?id=con-account/ann&edits=1", 400),
        ("/what-if?id=con-account/ann&edits=%5B%7B%22op%22:%22drop%22,%22version%22:0%7D%5D", 409),
        ("/what-if?id=con-account/ann&op=change&at=999", 200),
        ("/what-if?id=unknown/x", 409),
        ("/runs?phase=sleeping", 400),
        ("/runs?since=9999-12-31&until=0001-01-01&before_us=1", 200),
        ("/run?id=con-account/ann", 404),
        ("/run?id=con_order/o-1&until=0", 404),
        ("/run?id=con_order/o-1&offset=999999", 200),
        ("/trace", 404),
        ("/limit", 404),
        ("/dead-letters?after=999999999999999999&events_after=999999999999999999", 200),
    ],
)
async def test_a_mistyped_address_gets_an_answer_that_is_no_crash(visitor, path, status):
    assert (await visitor.get(f"/console{path}")).status == status


async def test_read_only_and_off(bank):
    async with ActorSystem(bank.journal, owns=False, operations="127.0.0.1:0", console="read-only") as system:
        visitor = Visitor(system)
        await visitor.post("/sign-in", {"name": "ann", "token": operator_token(system.store.secret)})
        assert "Terminate" not in (await visitor.get(url("/run", id="con_order/o-1"))).text
        for path in ACTIONS:
            assert "This console is read-only" in (await visitor.post(path)).text
    async with ActorSystem(operations="127.0.0.1:0", console="off") as system:
        address = (await until(lambda: _member(system))).labels["operations"]
        async with (
            aiohttp.ClientSession(headers=bearer(system)) as session,
            session.get(f"http://{address}/console") as response,
        ):
            assert (system.console_url, response.status) == ("", 404)
    with pytest.raises(ConfigurationError, match="console= or ACTORKIT_CONSOLE must be 'on', 'read-only' or 'off'"):
        ActorSystem(console="readonly")


async def _member(system):
    return next(iter(system.members), None)


async def test_an_empty_in_memory_journal_explains_each_empty_page():
    async with ActorSystem(operations="127.0.0.1:0", shards=2) as system:
        visitor = Visitor(system)
        for path in ("", "/entities", "/runs", "/projections", "/schedules", "/limits", "/workers", "/dead-letters"):
            assert 'class="empty-title"' in (await visitor.get(url(path))).html, path
        assert (await visitor.post("/sign-in", {"name": "ann", "token": ""})).status == 403
        with actorkit.context(user=HOSTILE):
            await system.get(ConAccount, "one").deposit(5)
        assert "cents 5" in (await visitor.get(url("/entity", id="con-account/one"))).text


async def test_archived_events_and_runs_are_shown_like_others(tmp_path):
    async with ActorSystem(f"sqlite:///{tmp_path}/j.db", shards=1, operations="127.0.0.1:0") as system:
        await system.get(con_again, "old")(0)
        await system.get(ConAccount, "old").deposit(3, times=30)
        await system.get(ConAccount, "new").deposit(1)
        visitor = Visitor(system)
        pages = url("/entity", id="con-account/old", version=5), url("/run", id="con_again/old")
        before = [(await visitor.get(page)).text for page in pages]
        later = datetime.now(UTC) + timedelta(days=3)
        await archive_journal(system.store, to=tmp_path / "cold", older_than=timedelta(days=2), now=later)
        assert any((tmp_path / "cold").iterdir())
        assert [(await visitor.get(page)).text for page in pages] == before
        assert "old 30 ConDeposited" in (await visitor.get(url("/entities"))).text


async def test_the_listings_of_the_command_line_have_json(bank):
    def listed(*arguments):
        result = CliRunner().invoke(main, [*arguments, "--json"])
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    async def run(*arguments):
        return await bank.system.loop.run_in_executor(None, listed, *arguments)

    (message,) = await run("messages", "list", "--journal", bank.journal)
    assert (message["target"], message["arguments"]) == ("con-account/poor", {"cents": 5, "why": HOSTILE})
    (projection,) = await run("projection", "list", "--database", bank.tables)
    assert (projection["name"], projection["dead_letters"]) == ("con_totals", 2)
    letters = {each["entity"]: each for each in await run("dead-letters", "list", "--database", bank.tables)}
    letter = letters["con-account/unlucky"]
    assert letter["fields"] == {"cents": 13, "note": "thirteen"}
    assert await run("dead-letters", "show", str(letter["id"]), "--database", bank.tables) == letter
    forms = await run("journal", "forms", "--journal", bank.journal)
    assert ("con-account", "ConDeposited", 1) in [(each["type"], each["event"], each["version"]) for each in forms]


@pytest.mark.slow
@pytest.mark.heavy
async def test_top_has_json_and_a_node_imports_the_console_only_when_it_is_opened(bank):
    program = """
import asyncio, sys, actorkit
async def main():
    async with actorkit.ActorSystem(operations="127.0.0.1:0"):
        print([name for name in sys.modules if name.startswith(("jinja2", "actorkit._node.console"))])
asyncio.run(main())"""

    def output(*arguments):
        return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=True).stdout

    run = bank.system.loop.run_in_executor
    assert await run(None, output, "-c", program) == "[]\n"
    top = "-m", "_actorkit_main", "top", "--once", "--every-s", "0.5", "--json", "--journal", bank.journal
    (load,) = json.loads(await run(None, output, *top))
    assert load["name"] == bank.system.node.name
    assert load["entities"] > 0
