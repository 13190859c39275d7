"""Deletion on a PostgreSQL journal that release 0.1.1 created, by a role that does not own the tables."""

import asyncpg
import pytest

from actorkit import ActorSystem
from actorkit.journal.postgres import PostgresJournal
from tests.compatibility.history import unpack_release
from tests.compatibility.old_programs import OLD_NODE, old
from tests.sharding.retention.deleting import OFTEN
from tests.sharding.retention.kit import Notebook, faults_of

pytestmark = [pytest.mark.slow, pytest.mark.old_release]


async def test_deletion_needs_no_new_grant_after_the_upgrade_of_the_tables(postgres, tmp_path):
    role = postgres.new_schema()
    url = f"{postgres.url}&schema={role}"
    async with old(unpack_release("0.1.1", tmp_path), OLD_NODE, url) as node:
        assert node.ready, node.said
        node.stdin.close()
        await node.wait()
    owner = await asyncpg.connect(postgres.url)
    try:
        await owner.execute(
            f"CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA {role} TO {role};"
            f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {role} TO {role}"
        )
    finally:
        await owner.close()

    store = PostgresJournal(url)
    await store.open(None)
    await store.upgrade()
    await store.close()
    async with ActorSystem(url.replace("user=postgres", f"user={role}"), entities=[Notebook], settings=OFTEN) as system:
        notebook = system.get(Notebook, "n")
        await notebook.note("x", 30)
        assert len((await system.state_at(Notebook, "n", version=29)).state.texts) == 29
        await notebook.close()
        assert await notebook.read() == []
        assert await faults_of(system.store) == []
