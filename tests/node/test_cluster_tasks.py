"""Cluster tasks in the console, and in the manual's consumer of a Redis stream."""

import asyncio
import sqlite3
import sys
from contextlib import closing

import pytest
from redis import Redis

from actorkit import ActorSystem
from actorkit._node.console.rendering import url
from tests.cli.processes import ACTORKIT, finished, started
from tests.docs.pages import save_files
from tests.node.console.visitor import Visitor
from tests.support.redis_server import redis_server
from tests.support.waiting import block_until, until

pytestmark = pytest.mark.thorough

MALFORMED = [
    {"cents": 1},
    {"wallet": "w0", "cents": "many"},
    {"wallet": "w0", "cents": 10**30},
    {"wallet": "", "cents": 1},
    {"wallet": b"\xff", "cents": 1},
]
BALANCES = """
from actorkit import Client
from deposits import Wallet

client = Client("sqlite:///wallets.db")
print(*(client(client.get(Wallet, f"w{n}").balance.options(deadline_s=60)()) for n in range(4)))
"""


async def test_the_console_of_another_node_shows_a_task_and_no_secret(tmp_path):
    journal = f"sqlite:///{tmp_path}/tasks.db"
    is_fixed = False

    async def feed(system, fence):
        if not is_fixed:
            raise ConnectionError("redis://:hunter2@broker")
        await asyncio.Event().wait()

    async def page_with(path, words):
        one.clustering.cluster.look()
        text = (await Visitor(two).get(url(path))).text
        return words in text and text

    async with (
        ActorSystem(journal, name="one", shards=4, tasks=[feed]) as one,
        ActorSystem(journal, name="two", operations="127.0.0.1:0") as two,
    ):
        overview = await until(lambda: page_with("", "is restarting. ConnectionError in feed, line"))
        assert "Task feed is not running" in overview
        is_fixed = True
        cluster = await until(lambda: page_with("/cluster", "feed one running"))
        assert "ConnectionError in feed" in cluster
        assert "running 0" not in cluster
        assert "hunter2" not in overview + cluster


async def fences_of(journal, turns=1):
    """Starts a node for each turn, and returns the fences that its task got."""
    fences = []

    async def note(system, fence):
        fences.append(fence)
        await asyncio.Event().wait()

    for count in range(1, turns + 1):
        async with ActorSystem(journal, shards=2, tasks=[note]):
            await until(lambda: len(fences) >= count)  # noqa: B023
    return fences


async def test_fences_rise_through_a_restore(tmp_path):
    file, backup = tmp_path / "tasks.db", tmp_path / "backup.db"
    fences = await fences_of(f"sqlite:///{file}")
    with closing(sqlite3.connect(file)) as source, closing(sqlite3.connect(backup)) as target:
        source.backup(target)
    fences += await fences_of(f"sqlite:///{file}", turns=2)
    fences += await fences_of(f"sqlite:///{backup}")
    assert fences == sorted(set(fences))


@pytest.mark.slow
async def test_fences_rise_through_a_copy_to_postgresql(tmp_path, postgres):
    source, target = f"sqlite:///{tmp_path}/tasks.db", f"{postgres.url}&schema={postgres.new_schema()}"
    fences = await fences_of(source, turns=2)
    copy = await asyncio.to_thread(finished, [*ACTORKIT, "journal", "copy", source, target], tmp_path)
    assert copy.returncode == 0, copy.stderr
    fences += await fences_of(target, turns=2)
    assert fences == sorted(set(fences))


@pytest.mark.slow
@pytest.mark.short_lease
def test_the_manuals_consumer_applies_each_entry_once_through_a_killed_node(tmp_path, monkeypatch):
    save_files("how-to/cluster-tasks.md", tmp_path)
    node = [*ACTORKIT, "node", "deposits", "--task", "deposits:consume", "--journal", "sqlite:///wallets.db"]

    def add(numbers):
        return [redis.xadd("deposits", {"wallet": f"w{number % 4}", "cents": number}) for number in numbers]

    def is_consumed():
        return any(
            group["last-delivered-id"] == redis.xinfo_stream("deposits")["last-generated-id"] and not group["pending"]
            for group in redis.xinfo_groups("deposits")
        )

    with redis_server(tmp_path) as address, Redis.from_url(address, decode_responses=True) as redis:
        monkeypatch.setenv(
            "REDIS_URL", f"{address}?decode_responses=True&protocol=3&legacy_responses=False&encoding=utf-16"
        )
        add(range(1, 21))
        # An earlier consumer has left an entry pending, which has since been trimmed.
        redis.xgroup_create("deposits", "wallets", id="0")
        bad = [redis.xadd("deposits", {"wallet": "w0", "cents": 1000})]
        redis.xreadgroup("wallets", "the-task", {"deposits": ">"})
        redis.xdel("deposits", *bad)
        with started([*node, "--shards", "8"], tmp_path) as first:
            block_until(is_consumed)
            # The first node is killed between a deposit and its acknowledgement.
            redis.execute_command("ACL", "SETUSER", "default", "-xack")
            add(range(21, 41))
            assert any("cluster.task_failed" in line and "xack" in line for line in first.stderr)
            with started(node, tmp_path) as second:
                assert " runs wallet" in second.stdout.readline()
                first.kill()
                first.wait()
                assert redis.xpending("deposits", "wallets")["pending"] > 0
                bad += add([0])
                bad += [redis.xadd("deposits", fields) for fields in MALFORMED]
                add(range(41, 61))
                redis.execute_command("ACL", "SETUSER", "default", "+xack")
                block_until(is_consumed)
                balances = finished([sys.executable, "-c", BALANCES], tmp_path)
        assert balances.stdout.split() == [str(sum(range(number, 61, 4))) for number in range(4)], balances.stderr
        assert set(redis.hkeys("deposits:rejected")) == set(bad)
