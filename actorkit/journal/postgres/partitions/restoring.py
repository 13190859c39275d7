"""Restores a backup of all partitions into empty schemas.

The transaction that loads a dump also gives the partition a new journal id, and gives home the new addresses. So a
clone never refers to the original's partitions, and the original's processes refuse it. Home comes last.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec

from actorkit._postgres.driver import identifier, literal
from actorkit._postgres.programs import Program
from actorkit.errors import ConfigurationError
from actorkit.journal.postgres.partitions.creating import look_at_targets
from actorkit.journal.postgres.partitions.layout import COUNTER, ID, NUMBER, Connector, naming
from actorkit.journal.postgres.partitions.manifest import DUMP_MAX_S, Manifest, dump_file, read_manifest


async def restore(connector: Connector, directory: Path, partitions: Sequence[str] = ()) -> Manifest:
    """Restore to home and ``partitions``, or to the backup's addresses. Repeating it resumes an interrupted restore."""
    manifest = await asyncio.to_thread(read_manifest, directory)
    former = [dump.url for dump in manifest.partitions]
    if not partitions and connector.home_url != former[0]:
        raise ConfigurationError(
            f"The backup is of {former[0]}. To restore it elsewhere, give the other partitions' URLs with --partition."
        )
    urls = connector.urls_for(partitions, like=former)
    # The id is derived, so that a second attempt recognizes the partitions of the first.
    id = int.from_bytes(hashlib.sha256(msgspec.json.encode([manifest, urls])).digest()[:8]) >> 1
    programs: dict[int, Program] = {}
    for number, sight in enumerate(await look_at_targets(connector, urls)):
        url, meta = urls[number], sight.meta
        if not meta:
            with naming(number), ExitStack() as sessions:
                programs[number] = Program("psql", connector.address(url), await connector.session(url, sessions))
        elif not number or (meta.get(ID), meta.get(NUMBER), meta.get(COUNTER)) != (
            id,
            number,
            manifest.partitions[number].counter,
        ):
            raise ConfigurationError(
                f"{url} holds a journal, so partition {number} cannot be restored there. Stop the nodes and rename or "
                "drop the schemas of all partitions, or restore into other databases."
            )
    for number, program in reversed(programs.items()):
        schema = identifier(connector.schema(urls[number]))
        with naming(number):
            await program.run(
                *("--no-psqlrc", "--single-transaction", "--set=ON_ERROR_STOP=1", "--set=VERBOSITY=terse"),
                f"--command=SET client_min_messages = error; DROP SCHEMA IF EXISTS {schema} RESTRICT",
                f"--file={dump_file(directory, number)}",
                f"--command={_adoption(schema, id, () if number else urls)}",
                limit_s=DUMP_MAX_S,
            )
    return manifest


def _adoption(schema: str, id: int, urls: Sequence[str]) -> str:
    statements = [f"SET synchronous_commit = on; UPDATE {schema}.meta SET value = {id} WHERE name = '{ID}'"]  # noqa: S608
    for number, url in enumerate(urls):
        statements.append(f"UPDATE {schema}.partition SET url = {literal(url)} WHERE number = {number}")  # noqa: S608
    return ";".join(statements)
