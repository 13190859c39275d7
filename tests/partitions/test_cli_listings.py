"""The command line on a PostgreSQL journal whose second partition has a server of its own."""

import asyncio
import json
from contextlib import AsyncExitStack

import pytest

from actorkit import ActorSystem
from actorkit._node.console.rendering import url
from actorkit.operations.access import operator_token
from tests.cli.kit import command
from tests.node.console.bank import SCHEDULES, ConAccount, con_queue
from tests.node.console.kit import PROJECT, process
from tests.operations.notes import ask
from tests.partitions.filled import ANN, BANNER, BOB, PAGES, RUNS, fill
from tests.partitions.life_cycle import opened as opened_journal
from tests.partitions.operated import SHARDS
from tests.support.partitions import create_journal, schema_urls
from tests.support.postgres import running_server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.short_lease]

LISTINGS = [
    "shards",
    "runs",
    "runs --phase waiting",
    "schedules",
    "limits",
    "workers",
    "messages list",
    "trace req-1",
    "entities con-account",
]


@pytest.fixture
def other():
    with running_server() as server:
        yield server


@pytest.fixture
async def journal(postgres, other, monkeypatch):
    journal = create_journal([*schema_urls(postgres, 1), *schema_urls(other, 1)], shards=SHARDS)
    async with ActorSystem(journal, schedules=SCHEDULES, entities=[ConAccount]) as system:
        await fill(system)
    monkeypatch.setenv("ACTORKIT_JOURNAL", journal)
    return journal


async def run(line, status=0):
    result = await command(*line.split())
    assert result.exit_code == status, (line, result.output, result.exception)
    return result


@pytest.mark.heavy
async def test_listings_show_the_rest_and_fail_and_bulk_actions_do_nothing(journal, other):
    """As in vitessio/vitess#7502 and #13801, where one cell that was down left a listing without any rows."""
    for line in LISTINGS:
        assert (await run(line)).stderr == ""
    letters = json.loads((await run("messages list --json")).stdout)
    assert [each["arguments"]["why"] for each in letters] == ["a boat", "a car"]

    other.stop()
    shown = {}
    for line in LISTINGS:
        for result in await run(line, 1), await run(f"{line} --json", 1):
            assert "incomplete: it leaves out partition 1" in result.stderr, line
        shown[line] = json.loads(result.stdout)
    assert shown["entities con-account"] == ANN
    assert [each["id"] for each in shown["runs --phase waiting"]] == RUNS[:1]
    assert shown["messages list"] == letters[1:]
    assert "Partition 1" in shown["trace req-1"]["notes"][0]
    for version in 1, 2, 3:
        assert ANN in (await run(f"trace con-account/{ANN}/{version}", 1)).stdout
    assert "has no entity" not in (await run("entities unknown", 1)).output

    assert "cannot be read now" in (await run(f"history con-account/{ANN}")).stdout
    assert "waiting" in (await run(f"runs show con_queue/{RUNS[0]}")).stdout
    await run("members")
    for line in f"history con-account/{BOB}", "messages drop --all", "runs --phase waiting cancel":
        result = await run(line, 1)
        assert (result.stdout, "Partition 1" in result.stderr) == ("", True), line
    assert "Partition 1" in (await run(f"diff --before {PROJECT} --app tests.node.console.bank", 2)).stderr

    assert "after 1 of 2" in (await run(f"messages drop {letters[1]['id']} {letters[0]['id']}", 1)).stderr
    async with ActorSystem(journal) as system:
        assert "1 paused" in (await run(f"runs pause con_queue/{RUNS[0]}")).stdout
        assert "paused" in (await system.get(con_queue, RUNS[0]).status()).why
    await asyncio.to_thread(other.start)
    assert json.loads((await run("messages list --json")).stdout) == letters[:1]

    async with ActorSystem(journal) as system:
        await system.get(ConAccount, ANN).deposit(1000)
    await run("messages retry --all")
    async with ActorSystem(journal) as system:

        async def is_handled():
            roots = json.loads((await run("trace req-2 --json")).stdout)["roots"]
            return [(each["via"], each["status"]) for each in roots[0]["children"]] == [("message", "done")]

        await until(is_handled)
        assert await system.get(ConAccount, ANN).deposit(0) == 69


@pytest.mark.long
async def test_the_console_starts_beside_a_frozen_partition_and_notices_its_return(journal, other, tmp_path):
    """As in cockroachdb/cockroach#16489, where the commands to diagnose an outage hung."""
    async with opened_journal(journal) as store:
        bearer = {"Authorization": f"Bearer {operator_token(store.secret)}"}
    async with AsyncExitStack() as opened:
        with other.frozen():
            arguments = "-m", "_actorkit_main", "console", "--journal", journal, "--listen", "127.0.0.1:0"
            console = await opened.enter_async_context(process(tmp_path / "log", *arguments))
            address = console.origin.removeprefix("http://")
            for path in PAGES:
                page = await ask(address, path, bearer)
                assert (page.status, BANNER in page.text) == (200, True), path
            assert (await run("entities con-account", 1)).stdout.split() == [ANN]

        async def has_recovered():
            return "Partition 1" not in (await ask(address, url(), bearer)).text

        await until(has_recovered)
        assert BOB in (await ask(address, url("/entities"), bearer)).text
