"""No node of 0.1.1 or 0.2.0 takes over a shard of a journal that uses transactions. It would ignore promises."""

import asyncio
import os
import signal

import msgspec
import pytest

from actorkit import ActorSystem, Event, PersistentActor, State, Unavailable, applies, command, query
from actorkit._base.ids import NodeId
from actorkit.cluster.member import Member, Status
from actorkit.errors import ConfigurationError, JournalError
from actorkit.journal.engine.features import SUPPORTED
from actorkit.journal.postgres.connections import Unstorable
from actorkit.journal.records import Acquired
from actorkit.journal.sqlite.backup import back_up, restore
from actorkit.journal.tools.copying import copy_journal
from actorkit.journal.urls import journal_from_url
from tests.compatibility.history import COMMITS, unpack_release
from tests.compatibility.old_programs import OLD_NODE, old, opened
from tests.processes.freezing import freeze
from tests.replication.pair import running_pair, sql
from tests.support.waiting import PATIENCE_S, until

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.short_lease,
    pytest.mark.skipif(os.name != "posix", reason="platform: suspends nodes by SIGSTOP"),
]

COMPLAINT = b"upgrade this node"
VERSIONS = [pytest.param("0.1.1", marks=pytest.mark.long), pytest.param("0.2.0", marks=pytest.mark.slow)]
RELEASES = [release for release in COMMITS if release != "0.1.0"]
"""The releases that announce their members in the journal."""
FIELDS = dict.fromkeys(RELEASES, 13) | {"0.1.1": 8, "0.2.0": 10, "0.3.0": 12}
"""The number of fields of ``Member`` in each release."""

OLD_BANK = """
import asyncio, sys
from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, query

class Moved(Event):
    cents: int

class Balance(State):
    cents: int = 0

    @applies(Moved)
    def moved(self, event: Moved) -> None:
        self.cents += event.cents

class Till(PersistentActor[Balance, Moved]):
    @command
    def move(self, cents: int) -> int:
        self.emit(Moved(cents))
        return self.state.cents

    @query
    def balance(self) -> int:
        return self.state.cents

async def main():
    async with ActorSystem(journal=sys.argv[1], name="old", shards=8) as system:
        await system.served()
        for number in range(32):
            await system.get(Till, f"t{number}").move(10)
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""
OLD_STEPS = """
import asyncio, sys, msgspec
from actorkit.cluster.member import Member
from actorkit.ids import NodeId
from actorkit.journal.urls import journal_from_url

async def main():
    store, record = journal_from_url(sys.argv[1]), msgspec.msgpack.encode((Member(NodeId("old", "1"), ""), {}))
    await store.open(None)
    await store.announce("old#1", record, joins=True)
    await store.acquire([0], owner="old#1")
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    for name, step in {
        "free shard": lambda: store.acquire([1], owner="old#1"),
        "own shard": lambda: store.acquire([0], owner="old#1"),
        "heartbeat": lambda: store.announce("old#1", record),
        "join": lambda: store.announce("old#2", record, joins=True),
        "release": lambda: store.release({0: 1}, owner="old#1"),
        "leave": lambda: store.depart("old#1"),
    }.items():
        try:
            await step()
        except Exception as error:
            print("refused:", name, "upgrade this node" in str(error))
    await store.close()

asyncio.run(main())
"""
"""Makes the store requests of a node that wakes up, in the most dangerous order."""
OLD_CLIENT = """
import sys
from actorkit import Client

with Client(sys.argv[1], idle_s=None) as client:
    client.run(lambda system: None)
    print("ready", flush=True)
    sys.stdin.read()
"""
OLD_COMMANDS = """
import shlex, sys
from click.testing import CliRunner
from actorkit.cli.main import main

for line in sys.argv[1:]:
    result = CliRunner().invoke(main, shlex.split(line))
    print(result.exit_code, *result.output.split())
"""


class Moved(Event):
    cents: int


class Balance(State):
    cents: int = 0

    @applies(Moved)
    def moved(self, event: Moved) -> None:
        self.cents += event.cents


class Till(PersistentActor[Balance, Moved]):
    @command
    def move(self, cents: int) -> int:
        self.emit(Moved(cents))
        return self.state.cents

    @query
    def balance(self) -> int:
        return self.state.cents


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    """The releases that transactions lock out."""
    return {version: unpack_release(version, tmp_path_factory.mktemp(version)) for version in ("0.1.1", "0.2.0")}


def record_of(version):
    supports = tuple(SUPPORTED.values())
    if version == "0.4.0":
        supports = (SUPPORTED["compact_transactions"],)
    if version in ("0.5.0", "0.6.0", "0.7.0", "0.8.0"):
        supports = (SUPPORTED["compact_transactions"], SUPPORTED["release_0_5"])
    if version == "0.9.0":
        supports = (SUPPORTED["compact_transactions"], SUPPORTED["convoys"], SUPPORTED["release_0_5"])
    of_0_10_0 = ("compact_transactions", "convoys", "release_0_5", "release_0_10")
    if version == "0.10.0":
        supports = tuple(SUPPORTED[each] for each in of_0_10_0)
    if version == "0.11.0":
        supports = tuple(SUPPORTED[each] for each in (*of_0_10_0, "keep", "release_0_11"))
    fields = msgspec.structs.astuple(Member(NodeId("some", "1"), "", supports=supports))
    return msgspec.msgpack.encode((fields[: FIELDS.get(version)], {}))


async def complaint_of(process):
    """Read the output of an old process up to its request for an upgrade."""
    async with asyncio.timeout(PATIENCE_S):
        while COMPLAINT not in (line := await process.stdout.readline()):
            assert line, process.said
            process.said += line


async def is_refused_at_start(released, url):
    async with old(released, OLD_NODE, url) as node:
        return not node.ready and b"ConfigurationError" in node.said


@pytest.mark.parametrize(
    ("feature", "locked_out"),
    [
        ("deletion", {"0.1.1"}),
        *((each, {"0.1.1", "0.2.0"}) for each in ("packing", "transactions", "workers")),
        ("compact_transactions", {"0.1.1", "0.2.0", "0.3.0"}),
        ("release_0_5", {"0.1.1", "0.2.0", "0.3.0", "0.4.0"}),
        ("convoys", {"0.1.1", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0"}),
        ("release_0_10", {"0.1.1", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0"}),
        *(
            (each, {"0.1.1", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0"})
            for each in ("keep", "release_0_11")
        ),
    ],
)
@pytest.mark.parametrize("url", ["sqlite", pytest.param("postgres", marks=pytest.mark.slow)], indirect=True)
async def test_a_feature_locks_out_exactly_the_releases_that_lack_it(url, feature, locked_out, monkeypatch):
    async with opened(url) as store:
        for version in RELEASES:
            if version in locked_out:
                await store.heartbeat(version, record_of(version), joins=True)
        with monkeypatch.context() as unchecked:
            # The mark then meets old members, as the marks of earlier releases did.
            unchecked.setattr("actorkit.journal.engine.features.SUPPORTED", {})
            await store.use_feature(feature)
        for shard, version in enumerate([*RELEASES, "current"]):
            if version in locked_out:
                with pytest.raises(JournalError, match="upgrade this node"):
                    await store.acquire([shard], owner=version)
            else:
                await store.heartbeat(version, record_of(version), joins=True)
                assert await store.acquire([shard], owner=version) == [Acquired(shard, 1, 0)]


@pytest.mark.parametrize("url", ["sqlite", pytest.param("postgres", marks=pytest.mark.slow)], indirect=True)
async def test_a_feature_of_a_later_release_locks_this_one_out_without_new_triggers(url, monkeypatch):
    """The later feature's name begins like one that this release lists."""
    later = Member(NodeId("later", "1"), "", supports=("actorkit.supports.compact;",))
    monkeypatch.setattr("actorkit.journal.engine.features.get_args", lambda _: ("compact",))
    async with opened(url) as store:
        await store.use_feature("compact")
        await store.heartbeat("later#1", msgspec.msgpack.encode((later, {})), joins=True)
        with pytest.raises((JournalError, Unstorable), match="upgrade this node"):
            await store.heartbeat("current#1", record_of("current"), joins=True)


@pytest.mark.parametrize("url", ["sqlite", pytest.param("postgres", marks=pytest.mark.slow)], indirect=True)
async def test_a_silent_old_node_counts_as_running_until_its_cluster_removes_it(url):
    """Its heartbeats may be far apart, because the length of the lease is a setting."""
    async with opened(url) as store:
        await store.heartbeat("old#1", record_of("0.9.0"), joins=True)
        await store.heartbeat("new#1", record_of("current"), joins=True)
        with pytest.raises(ConfigurationError, match=r"release_0_10.*old#1"):
            await store.use_feature("release_0_10")
        assert await store.features() == set()
        await store.heartbeat("new#1", record_of("current"), gone=[("old#1", 1)])
        await store.use_feature("release_0_10")
        assert await store.features() == {"release_0_10"}


async def test_a_locked_out_node_that_is_still_listed_does_not_hold_up_another_process(tmp_path, monkeypatch):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with opened(url) as store, opened(url) as other:
        await store.heartbeat("old#1", record_of("0.9.0"), joins=True)
        with monkeypatch.context() as unchecked:
            unchecked.setattr("actorkit.journal.engine.features.SUPPORTED", {})
            await store.use_feature("release_0_10")
        await other.heartbeat("new#1", record_of("current"), joins=True)
        await other.use_feature("release_0_10")
        assert [each.member for each in await other.list_members()] == ["old#1", "new#1"]


@pytest.mark.old_release
@pytest.mark.parametrize("version", VERSIONS)
async def test_a_node_that_wakes_up_as_a_member_acquires_nothing(releases, version, url):
    async with old(releases[version], OLD_STEPS, url) as node, opened(url) as store:
        assert node.ready, node.said
        await store.use_feature("transactions")
        assert [each.member for each in await store.list_members()] == ["old#1"]
        node.stdin.close()
        refused = [line for line in (await node.stdout.read()).decode().splitlines() if line.startswith("refused")]
        assert refused == [f"refused: {step} True" for step in ("free shard", "own shard", "heartbeat", "join")]
        assert [(each.owner, each.epoch) for each in await store.status([0, 1])] == [("", 1), ("", 0)]
        assert await store.list_members() == []


@pytest.mark.old_release
@pytest.mark.long_cases("sqlite-*")
@pytest.mark.parametrize("version", VERSIONS)
async def test_a_node_that_is_frozen_during_the_check_complains_when_it_wakes_up(releases, version, url):
    async with old(releases[version], OLD_BANK, url) as node, opened(url) as store:
        assert node.ready, node.said
        await freeze(node.pid, url)
        await store.use_feature("transactions")
        node.send_signal(signal.SIGCONT)
        await complaint_of(node)
        if url.startswith("postgresql"):
            assert await node.wait() == 70


@pytest.mark.old_release
@pytest.mark.long_cases("postgres-*")
@pytest.mark.verifies("P24")
@pytest.mark.parametrize("version", VERSIONS)
async def test_a_start_waits_for_an_old_node_and_then_keeps_it_out(releases, version, url):
    async with old(releases[version], OLD_BANK, url) as node:
        assert node.ready, node.said
        with pytest.raises(ConfigurationError, match=r"older release: old"):
            await ActorSystem(url, name="new").start()
        async with opened(url) as store:
            assert await store.features() == set()

        await freeze(node.pid, url)
        async with ActorSystem(url, name="new") as system:
            tills = [system.get(Till, f"t{n}") for n in range(32)]

            async def transfer():
                try:
                    return await system.atomically(tills[0].move(-5), tills[1].move(5), idempotency_key="t1")
                except Unavailable:
                    return None

            assert await until(transfer) == (5, 15)
            node.send_signal(signal.SIGCONT)
            await complaint_of(node)
            assert [(each.node.name, each.status) for each in system.members] == [("new", Status.UP)]
            assert {each.owner.partition("#")[0] for each in await system.shards()} <= {"new", ""}
            assert sum(await system.atomically(*(till.balance() for till in tills), deadline_s=60)) == 320
    assert await is_refused_at_start(releases[version], url)


@pytest.mark.slow
@pytest.mark.old_release
async def test_an_old_client_is_treated_like_an_old_node(releases, tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with opened(url) as store:
        async with old(releases["0.2.0"], OLD_CLIENT, url) as client:
            assert client.ready, client.said
            await until(store.list_members, "the client has joined")
            with pytest.raises(ConfigurationError, match="clients of an older release"):
                await store.use_feature("release_0_10")
        await store.use_feature("transactions")
        async with old(releases["0.2.0"], OLD_CLIENT, url) as client:
            assert not client.ready
            assert b"uses transactions" in client.said


@pytest.mark.slow
@pytest.mark.old_release
async def test_old_commands_refuse_the_journal_its_copy_and_its_restored_backup(releases, tmp_path, postgres):
    file, copy = tmp_path / "journal.db", f"{postgres.url}&schema={postgres.new_schema()}"
    async with opened(f"sqlite:///{file}") as source:
        await source.use_feature("transactions")
        target = journal_from_url(copy)
        await copy_journal(source, target, in_use=False, progress=lambda *_: None)
        await target.close()
    back_up(file, tmp_path / "backup.db", lambda *_: None)
    restore(tmp_path / "restored.db", tmp_path / "backup.db")
    urls = [f"sqlite:///{file}", f"sqlite:///{tmp_path}/restored.db", copy]
    copying = f"journal copy '{{}}' sqlite:///{tmp_path}/old.db"
    for version, reason, commands in [
        ("0.1.1", "100", [copying]),
        ("0.2.0", "uses transactions", [copying, f"journal archive '{{}}' --to {tmp_path}/cold --older-than 1d"]),
    ]:
        lines = [command.format(url) for command in commands for url in urls]
        async with old(releases[version], OLD_COMMANDS, *lines) as process:
            results = process.said.decode().splitlines()
        assert len(results) == len(lines), results
        assert all(not result.startswith("0") and reason in result for result in results), results
    assert not (tmp_path / "old.db").exists()


@pytest.mark.long
async def test_the_mark_is_written_again_on_a_standby_that_lacks_it(releases):
    with running_pair() as pair:
        url = f"postgresql:///postgres?host={pair.primary.directory},{pair.standby.directory}&user=postgres"
        async with opened(url) as store:
            await pair.replayed()
            pair.standby.stop()
            await store.use_feature("transactions")
            pair.primary.stop()
            del pair.standby.options["primary_conninfo"]
            await asyncio.to_thread(pair.standby.start)
            assert await sql(pair.standby, "SELECT pg_promote()")

            async def joins():
                try:
                    return await store.heartbeat("new#1", record_of("current"), joins=True)
                except JournalError:
                    return None

            await until(joins)
            assert await store.features() == set()
            await store.use_feature("transactions")
            assert await is_refused_at_start(releases["0.2.0"], url)
