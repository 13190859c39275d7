"""A node does not start beside a release before the previous one, and its start locks those releases out."""

import asyncio
import signal

import msgspec
import pytest

from actorkit import ActorSystem
from actorkit._base.ids import NodeId
from actorkit.cluster.member import Member
from actorkit.errors import ConfigurationError, EventMismatch
from actorkit.journal.engine.features import SUPPORTED
from actorkit.journal.memory import MemoryJournal
from tests.compatibility.history import PREVIOUS_RELEASE, PROJECT, unpack_release
from tests.compatibility.old_programs import OLD_NODE, old, opened, stop_old
from tests.processes.freezing import freeze
from tests.replication.kit import cli
from tests.replication.pair import sql
from tests.support.loops import BoundedLoop

pytestmark = pytest.mark.short_lease

SUPPORTED_BY_0_10_0 = [SUPPORTED[each] for each in ("compact_transactions", "convoys", "release_0_5", "release_0_10")]
COUNTING = """
import asyncio, sys
from actorkit import ActorSystem, Event, PersistentActor, State, applies, command

class Counted(Event):
    pass

class Count(State):
    count: int = 0

    @applies(Counted)
    def counted(self, event: Counted) -> None:
        self.count += 1

class Counter(PersistentActor[Count, Counted]):
    @command
    def add(self) -> int:
        self.emit(Counted())
        return self.state.count

async def main():
    async with ActorSystem(journal=sys.argv[1], name="counting") as system:
        await system.served()
        print("ready", flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            print("count", await system.get(Counter, "c").add(), flush=True)

asyncio.run(main())
"""


async def add(node):
    node.stdin.write(b"\n")
    async for line in node.stdout:
        if line.startswith(b"count "):
            return int(line.split()[1])
        node.said += line
    raise AssertionError(node.said)


def heartbeat_of(name, *supports, **labels):
    member = Member(NodeId(name, "1"), "", labels=labels, release=name, supports=supports)
    return msgspec.msgpack.encode((member, {}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "release"),
    [
        ("postgres", "0.10.0"),
        pytest.param("sqlite", "0.10.0", marks=pytest.mark.old_release),
        *(
            pytest.param(url, release, marks=pytest.mark.old_release)
            for url in ("sqlite", "postgres")
            for release in ("0.1.1", "0.4.0", "0.8.0", "0.9.0")
        ),
    ],
    indirect=["url"],
)
async def test_a_node_refuses_to_start_beside_an_old_one_and_then_locks_it_out(tmp_path, url, release):
    released = unpack_release(release, tmp_path / release)
    async with old(released, COUNTING, url) as node:
        assert await add(node) == 1
        async with opened(url) as store:
            marks = await store.features()
        with pytest.raises(ConfigurationError, match=r"counting.*Stop all older"):
            await ActorSystem(url).start()
        async with opened(url) as store:
            assert await store.features() == marks
        assert await add(node) == 2
        await stop_old(node)
    with pytest.raises(EventMismatch):
        await ActorSystem(url).start()
    async with opened(url) as store:
        assert await store.features() == marks, "a refused start locks no release out"
    async with old(PROJECT, COUNTING, url) as current:
        assert await add(current) == 3
        async with old(released, COUNTING, url) as node:
            assert not node.ready
            assert b"ConfigurationError" in node.said
        assert await add(current) == 4
        await stop_old(current)
    async with old(unpack_release(PREVIOUS_RELEASE, tmp_path / "previous"), COUNTING, url) as node:
        assert await add(node) == 5


@pytest.mark.slow
@pytest.mark.old_release
async def test_the_previous_release_works_through_the_migration_that_a_new_node_needs(tmp_path, postgres):
    """Its role owns nothing, so it has run on the tables of 0.4.0, which lack the column of checksums."""
    role = schema = postgres.new_schema()
    as_owner = f"{postgres.url}&schema={schema}"
    url = as_owner.replace("user=postgres", f"user={role}")
    async with old(unpack_release("0.4.0", tmp_path / "first"), COUNTING, as_owner) as node:
        assert await add(node) == 1
        await stop_old(node)
    await sql(
        postgres,
        f"CREATE ROLE {role} LOGIN",
        f"GRANT USAGE ON SCHEMA {schema} TO {role}",
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {role}",
    )
    async with old(unpack_release(PREVIOUS_RELEASE, tmp_path / "previous"), COUNTING, url) as previous:
        assert await add(previous) == 2
        with pytest.raises(ConfigurationError, match=r"revision 12.*does not own.*actorkit journal upgrade"):
            await ActorSystem(url).start()
        assert (await cli("journal", "upgrade", as_owner)).exit_code == 0
        assert await add(previous) == 3
        async with old(PROJECT, COUNTING.replace('"counting"', '"new"'), url) as current:
            assert await add(current) == 4
            assert await add(previous) == 5
            await stop_old(previous)
            assert await add(current) == 6
            await stop_old(current)
    assert (await cli("journal", "verify", url)).exit_code == 0


@pytest.mark.slow
@pytest.mark.old_release
async def test_an_old_node_that_was_frozen_during_the_first_start_gets_no_shard_again(tmp_path, url):
    async with old(unpack_release("0.10.0", tmp_path / "old"), OLD_NODE, url) as node:
        assert node.ready, node.said
        await freeze(node.pid, url)
        async with ActorSystem(url, name="new") as system:
            await system.served()
            node.send_signal(signal.SIGCONT)
            async for line in node.stdout:
                if b"upgrade this node" in line:
                    break
            else:
                pytest.fail("The old node has not complained.")
            assert {each.owner.partition("#")[0] for each in await system.shards()} == {"new"}


def test_an_old_node_with_a_long_lease_counts_as_running_between_its_heartbeats():
    async def story():
        journal = MemoryJournal()
        await journal.open(4)
        record = heartbeat_of("0.10.0", *SUPPORTED_BY_0_10_0, **{"actorkit.fact.lease_s": "60"})
        await journal.heartbeat("old#1", record, joins=True)
        starting = asyncio.create_task(ActorSystem(journal).start())
        await asyncio.sleep(20)
        assert await journal.features() == set()
        await journal.heartbeat("old#1", record)
        with pytest.raises(ConfigurationError, match=r"0\.10\.0"):
            await starting

    with asyncio.Runner(loop_factory=BoundedLoop) as runner:
        runner.run(story())


@pytest.mark.thorough
async def test_the_dead_members_of_two_releases_do_not_block_the_start(tmp_path):
    """A backup that was taken during an earlier upgrade has such members."""
    url = f"sqlite:///{tmp_path}/journal.db"
    async with opened(url) as store:
        record = heartbeat_of("0.10.0", *SUPPORTED_BY_0_10_0, **{"actorkit.fact.lease_s": "0.3"})
        await store.heartbeat("old#1", record, joins=True)
        await store.heartbeat("previous#1", heartbeat_of(PREVIOUS_RELEASE, *SUPPORTED.values()), joins=True)
        async with ActorSystem(url):
            assert "release_0_11" in await store.features()
            assert "old#1" not in [each.member for each in await store.list_members()]
