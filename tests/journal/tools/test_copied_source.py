"""The source of a finished copy refuses nodes."""

import time

import pytest

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError
from tests.operations.notes import Note
from tests.partitions.life_cycle import created, succeeds
from tests.replication.kit import cli

pytestmark = pytest.mark.thorough

SOURCES = ["sqlite", *(pytest.param(each, marks=pytest.mark.slow) for each in ("postgresql", "partitions"))]


@pytest.fixture(params=SOURCES)
def source(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/old.db"
    postgres = request.getfixturevalue("postgres")
    if request.param == "partitions":
        return created(postgres, postgres)[0]
    return f"{postgres.url}&schema={postgres.new_schema()}"


async def write(url):
    async with ActorSystem(url, shards=2) as system:
        await system.get(Note, "a").write("text")


async def test_nodes_and_the_check_refuse_the_source_until_the_copy_is_forgotten(source, tmp_path):
    target = f"sqlite:///{tmp_path}/new.db"
    async with ActorSystem(source, shards=2) as system:
        await system.served()
        await succeeds("copy", source, target, "--in-use")
    await write(source)
    assert "retired" in await succeeds("copy", source, target)
    for is_client in (False, True):
        with pytest.raises(ConfigurationError, match="--forget-copy"):
            await ActorSystem(source, client=is_client).start()
    assert (await cli("journal", "check", source)).exit_code == 1
    await succeeds("verify", source)
    await write(target)
    await succeeds("check", source, "--forget-copy")
    await write(source)


async def write_and_mark(url, names, *, writes_again):
    async with ActorSystem(url, shards=2) as system:
        await system.get(Note, "a").write("before")
        time_us = time.time_ns() // 1000
        await system.store.rows.add_rows("meta", [(name, time_us) for name in names])
        if writes_again:
            await system.get(Note, "a").write("after")


async def test_a_mark_of_0_9_0_does_not_stop_a_journal_that_has_stayed_in_use(source):
    await write_and_mark(source, [b"copied_us"], writes_again=True)
    await write(source)
    assert "ready" in await succeeds("check", source)


@pytest.mark.parametrize(("names", "writes_again"), [([b"copied_us"], False), ([b"copied_us", b"retired_us"], True)])
async def test_only_the_mark_of_0_9_0_gives_way_and_only_to_later_writes(source, names, writes_again):
    await write_and_mark(source, names, writes_again=writes_again)
    with pytest.raises(ConfigurationError, match="--forget-copy"):
        await write(source)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["postgresql"], indirect=True)
async def test_a_retired_source_can_still_be_read(source, tmp_path):
    await write(source)
    await succeeds("copy", source, f"sqlite:///{tmp_path}/new.db")
    async with ActorSystem(f"{source}&read_only=true") as system:
        assert await system.store.read_stream("port-note/a", after=0, limit=1)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["postgresql"], indirect=True)
async def test_a_read_only_source_is_copied_without_the_mark(source, tmp_path):
    await write(source)
    output = await succeeds("copy", f"{source}&read_only=true", f"sqlite:///{tmp_path}/new.db")
    assert "The copy is complete" in output
    assert "will not be told" in output
