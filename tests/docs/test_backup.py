"""The SQLite commands of the backup page work as written, on the journal of the quickstart."""

import asyncio
import re

import psycopg
import pytest

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError
from tests.docs.pages import blocks, save_files, shell

pytestmark = pytest.mark.slow


def test_a_restore_goes_back_to_the_backup(tmp_path):
    save_files("quickstart.md", tmp_path)
    lines = "".join(blocks("how-to/back-up.md", "sh")).replace("shop.db", "pools.db").splitlines()
    _init, backup, verify, restore = [line for line in lines if line.startswith("actorkit") and "sqlite:" in line]
    assert shell("python main.py", tmp_path) == "free: 6\n"
    shell("\n".join([backup, verify, "python main.py", restore]), tmp_path)
    assert shell("python main.py", tmp_path) == "free: 2\n"


def test_the_guides_roles_back_up_and_restore_in_place_and_a_node_creates_no_journal(postgres, tmp_path):
    def url(role):
        return postgres.url.replace("user=postgres", f"user={role}")

    def as_written(text):
        script = re.sub(r"postgresql://(\w+)@db/shop", lambda found: f"'{url(found[1])}'", text)
        return shell(f'PATH="{postgres.programs}:$PATH"\n{script}', tmp_path)

    def execute(role, statements):
        with psycopg.connect(url(role)) as db:
            db.execute(statements)

    roles = "".join(f"CREATE ROLE {each} LOGIN;" for each in ("owner", "nodes", "website"))
    execute("postgres", f"{roles} GRANT CREATE ON DATABASE postgres TO owner")
    as_written(blocks("how-to/postgresql.md", "sh")[0])
    execute("owner", blocks("how-to/postgresql.md", "sql")[0])
    backup, restore = [each for each in blocks("how-to/back-up.md", "sh") if "@db/shop" in each]
    as_written(backup)
    execute("owner", blocks("how-to/back-up.md", "sql")[0])
    with pytest.raises(ConfigurationError, match="actorkit"):
        asyncio.run(start(url("nodes")))
    as_written(restore)
    asyncio.run(start(url("nodes")))


async def start(url):
    async with ActorSystem(url, operations=""):
        pass
