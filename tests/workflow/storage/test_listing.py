"""Listing runs from Python and from the command line."""

import asyncio
import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest
from click.testing import CliRunner

from actorkit import ActorSystem, Rejected, Run, step, workflow
from actorkit._util.unix_time import to_unix_us
from actorkit.cli.main import main
from actorkit.workflow.storage import listing as run_listing

pytestmark = pytest.mark.thorough


@dataclass
class Approval:
    pass


@workflow(name="listed")
async def listed(run: Run, ending: str) -> None:
    if ending == "waiting":
        await run.wait(Approval, about="the spring offer")
    if ending == "refused":
        raise Rejected("sold out\x1b[2J")
    if ending == "held":
        raise KeyError("a defect")


@workflow(name="listed-too")
async def listed_too(run: Run) -> None:
    await run.wait(Approval)


PHASES = {"w0": "waiting", "w1": "waiting", "w/2 é": "waiting", "h": "held", "d0": "done", "d1": "done", "r": "refused"}
NEWEST_FIRST = list(PHASES)[::-1]


async def fill(system):
    started = [(system.get(listed, id), (phase,), phase) for id, phase in PHASES.items()]
    for run, arguments, phase in [*started, (system.get(listed_too, "w0"), (), "waiting")]:
        await run.start(*arguments)
        while (await run.status()).phase != phase:
            await asyncio.sleep(0.001)


@pytest.fixture(params=["memory", "sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
async def system(request, tmp_path):
    if request.param == "postgres":
        server = request.getfixturevalue("postgres")
        url = f"{server.url}&schema={server.new_schema()}"
    else:
        url = "memory://" if request.param == "memory" else f"sqlite:///{tmp_path}/runs.db"
    async with ActorSystem(url, shards=4) as system:
        await fill(system)
        yield system


async def ids(listing):
    return [run.id async for run in listing]


async def test_runs_are_listed_by_phase_step_and_age_newest_first(system):
    waiting = [run async for run in system.runs(listed, phase="waiting")]
    assert [(run.workflow, run.id, run.phase) for run in waiting] == [
        ("listed", id, "waiting") for id in ("w/2 é", "w1", "w0")
    ]
    assert timedelta(0) < datetime.now(UTC) - waiting[0].started_at < timedelta(minutes=5)
    assert await ids(system.runs(listed)) == NEWEST_FIRST
    assert await ids(system.runs(listed, phase=["refused", "held"])) == ["r", "h"]
    assert await ids(system.runs(listed, phase="stuck")) == []
    assert await ids(system.runs(listed, step="signal Approval")) == ["w/2 é", "w1", "w0"]
    assert await ids(system.runs(listed, started_before=waiting[1].started_at)) == ["w0"]


async def test_pages_of_any_size_give_every_run_once(system):
    for limit in range(1, len(PHASES) + 2):
        pages = [await system.runs(listed).page(limit)]
        while pages[-1].next is not None:
            pages.append(await system.runs(listed).page(limit, after=pages[-1].next))
        assert [run.id for page in pages for run in page.runs] == NEWEST_FIRST
        assert len(pages) == -(-len(PHASES) // limit)


async def test_a_run_that_ends_between_two_pages_hides_no_other(system):
    waiting = system.runs(listed, phase="waiting")
    first = await waiting.page(1)
    await system.get(listed, "w/2 é").signal(Approval(), about="the spring offer")
    await system.get(listed, "w/2 é").result()
    assert [run.id for run in (await waiting.page(after=first.next)).runs] == ["w1", "w0"]


async def test_pages_give_each_run_once_while_runs_move(system):
    seen = []
    after = None
    while after is not None or not seen:
        page = await system.runs(listed).page(1, after=after)
        (run,) = page.runs
        seen.append(run.id)
        if run.phase == "waiting":
            await system.get(listed, run.id).terminate()
        after = page.next
    assert seen == NEWEST_FIRST


async def test_a_loop_gets_each_run_once_while_runs_move(system, monkeypatch):
    monkeypatch.setattr(run_listing, "_PAGE_MAX", 2)
    seen = []
    async for run in system.runs(listed):
        seen.append(run.id)
        if run.phase == "waiting":
            await system.get(listed, run.id).terminate()
    assert seen == NEWEST_FIRST


async def test_a_cursor_has_the_released_format(system):
    first = await system.runs(listed).page(1)
    place = ["", "", to_unix_us(first.runs[0].started_at), "listed/r"]
    assert json.loads(urlsafe_b64decode(first.next + "==")) == place


async def test_a_wrong_filter_or_cursor_is_named(actor_system):
    system = await actor_system()
    await fill(system)
    with pytest.raises(ValueError, match=r"'failed' .* running, waiting"):
        system.runs(listed, phase="failed")
    with pytest.raises(ValueError, match="no time zone"):
        system.runs(listed, started_before=datetime(2030, 1, 1))  # noqa: DTZ001
    with pytest.raises(TypeError, match="marked with @workflow"):
        system.runs("listed")
    with pytest.raises(ValueError, match="1,000"):
        await system.runs(listed).page(0)
    cursor = (await system.runs(listed).page(1)).next
    for listing, after in [
        *((system.runs(listed), after) for after in ("", "x", "é", "W10", cursor[:-3])),
        (system.runs(listed_too), cursor),
        (system.runs(listed), urlsafe_b64encode(b'["done", "", 1, "listed/d0"]').decode()),
    ]:
        with pytest.raises(ValueError, match=r"after=.*cursor"):
            await listing.page(after=after)


async def test_the_command_line_filters_by_every_phase(tmp_path):
    journal = f"sqlite:///{tmp_path}/runs.db"

    async def runs(*arguments):
        environment = {"ACTORKIT_JOURNAL": journal, "COLUMNS": "200"}
        return await asyncio.to_thread(CliRunner().invoke, main, ("runs", *arguments), env=environment)

    async def names(*arguments):
        return [f"{run['workflow']}/{run['id']}" for run in json.loads((await runs("--json", *arguments)).stdout)]

    async with ActorSystem(journal, shards=4) as system:
        await fill(system)
    for phase in ("running", "waiting", "held", "done", "refused", "stuck"):
        expected = [f"listed/{id}" for id in NEWEST_FIRST if PHASES[id] == phase]
        assert await names("--workflow", "listed", "--phase", phase) == expected
    assert await names("--phase", "held", "--failed") == ["listed/r", "listed/h"]
    assert await names("--workflow", "listed-too") == ["listed-too/w0"]
    assert await names("--older-than", "1h") == []
    assert {"workflow": "listed", "phase": "done", "runs": 2} in json.loads((await runs("--json")).stdout)
    for arguments in (["--failed"], ["--failed", "--json"]):
        shown = (await runs(*arguments)).stdout
        assert "sold out" in shown
        assert "\x1b" not in shown
    assert ": listed, listed-too" in (await runs("--workflow", "lost")).stderr
    for arguments in (["--phase", "failed"], ["--older-than", "nan"], ["--older-than", "-1"], ["cancel", "listed/"]):
        assert (await runs(*arguments)).exit_code == 2


@step
async def quote(price: int) -> int:
    return price


@step
async def reserve() -> None: ...


@step
async def give_back() -> None: ...


prices = []


@workflow(name="listed-sale")
async def sale(run: Run) -> int:
    await run.do(reserve(), undo=give_back())
    return 100 // await quote(prices[-1])


async def test_the_command_line_shows_waits_and_rewinds_and_terminates_runs(tmp_path):
    journal = f"sqlite:///{tmp_path}/runs.db"

    async def runs(*arguments):
        environment = {"ACTORKIT_JOURNAL": journal, "COLUMNS": "200"}
        return await asyncio.to_thread(CliRunner().invoke, main, ("runs", *arguments), env=environment)

    prices[:] = [0]
    async with ActorSystem(journal, shards=4) as system, asyncio.timeout(60):
        await fill(system)
        for id in "ab":
            await system.get(sale, id).start()
            while (await system.get(sale, id).status()).phase != "held":
                await asyncio.sleep(0.001)
        assert "waits for signal Approval about 'the spring offer'" in (await runs("--phase", "waiting")).stdout
        prices.append(4)

        refused = await runs("rewind", "listed-sale/a", "--to", "reserve")
        assert (refused.exit_code, refused.stdout) == (1, "0 rewound\n")
        assert "force" in refused.stderr
        rewound = await runs("rewind", "listed-sale/a", "--to", "quote")
        assert rewound.stdout == "listed-sale/a: dropped quote#1\n1 rewound\n"
        assert await system.get(sale, "a").result() == 25

        ended = await runs("--workflow", "listed-sale", "--held", "terminate", "--reason", "ticket 7")
        assert ended.stdout == "listed-sale/b: not compensated: give_back for reserve#1\n1 terminated\n"
        with pytest.raises(Rejected, match="terminated: ticket 7"):
            await system.get(sale, "b").result()
        assert await ids(system.runs(sale, phase="stuck")) == ["b"]
