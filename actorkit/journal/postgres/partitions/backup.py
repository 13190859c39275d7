"""Backs up all partitions as of one instant.

Writes pause everywhere, each partition exports a snapshot, and writes resume. ``pg_dump`` then reads those snapshots.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, TypeVar

from actorkit._postgres.driver import FAILURES, described, identifier
from actorkit._postgres.programs import Program
from actorkit._postgres.session import Session
from actorkit.errors import ConfigurationError, JournalUnavailable
from actorkit.journal.engine.features import meta_name
from actorkit.journal.postgres.partitions.counters import check_counter, recorded_in
from actorkit.journal.postgres.partitions.layout import COUNTER, Connector, naming
from actorkit.journal.postgres.partitions.manifest import (
    DUMP_MAX_S,
    Dump,
    Manifest,
    digest_of,
    dump_file,
    write_manifest,
)
from actorkit.journal.postgres.partitions.tables import PAUSE

_T = TypeVar("_T")

_STEP_MAX_S: Final = 0.5
"""The time limit for each of the two steps during which writes wait."""
_ATTEMPTS: Final = 5
_RETRY_S: Final = 1.0
_DUMPS_AT_ONCE: Final = 4
# The server's limits end the pause even if this process stalls.
_PAUSE: Final = f"BEGIN; SET LOCAL lock_timeout = 500; SET LOCAL idle_in_transaction_session_timeout = 1000; {PAUSE}"
_BEGIN: Final = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL idle_in_transaction_session_timeout = 0"


async def back_up(connector: Connector, directory: Path, partitions: Sequence[str] = ()) -> Manifest:
    """Write a backup into a new ``directory``. ``partitions`` are other URLs for the partitions after home."""
    layout = await connector.layout()
    urls = connector.urls_for(partitions, like=layout.urls)
    await asyncio.to_thread(_make_directory, directory)
    with ExitStack() as sessions:
        sources = await _take_snapshots(connector, urls, sessions)
        taken_at = datetime.now(UTC).isoformat()
        for source in sources:
            layout.check(source.number, source.url, source.meta)
        for source in sources:
            recorded = recorded_in([each.meta for each in sources], source.number)
            check_counter(source.number, source.url, source.meta, recorded)
        free = asyncio.Semaphore(_DUMPS_AT_ONCE)
        dumps = await _on_all(sources, lambda source: source.dump(directory, free), None)
    manifest = Manifest(1, taken_at, meta_name("archive") in sources[0].meta, dumps)
    await asyncio.to_thread(write_manifest, directory, manifest)
    return manifest


def _make_directory(directory: Path) -> None:
    try:
        # The dumps hold the journal's secret.
        directory.mkdir(mode=0o700, exist_ok=True)
        if any(directory.iterdir()):
            raise ConfigurationError(f"{directory} is not empty. Give each backup a new directory.")
    except OSError as error:
        raise ConfigurationError(f"The directory {directory} cannot be created: {error}") from error


class _Source:
    """One partition during a backup. One session pauses its writes, and another holds its snapshot."""

    def __init__(self, connector: Connector, number: int, url: str, pausing: Session, holding: Session) -> None:
        self.number = number
        self.url = url
        self.pausing = pausing.raw
        self.holding = holding.raw
        self.meta: dict[str, int] = {}
        self._schema = connector.schema(url)
        self._program = Program("pg_dump", connector.address(url), holding)
        self._snapshot = ""

    async def export(self) -> None:
        self._snapshot = await self.holding.fetchval("SELECT pg_export_snapshot()")

    async def resume(self) -> None:
        # This fails if the server has ended the pause early.
        await self.pausing.execute("COMMIT")
        self.meta = dict(await self.holding.fetch("SELECT name, value FROM meta"))

    async def dump(self, directory: Path, free: asyncio.Semaphore) -> Dump:
        file = dump_file(directory, self.number)
        options = f"--schema={identifier(self._schema)}", f"--snapshot={self._snapshot}", f"--file={file}"
        async with free:
            await asyncio.to_thread(file.touch, mode=0o600, exist_ok=False)
            await self._program.run(*options, "--lock-wait-timeout=60s", limit_s=DUMP_MAX_S)
        self.holding.terminate()
        return Dump(self.url, self.meta[COUNTER], await asyncio.to_thread(digest_of, file))


async def _take_snapshots(connector: Connector, urls: Sequence[str], sessions: ExitStack) -> list[_Source]:
    for _ in range(_ATTEMPTS - 1):
        with suppress(JournalUnavailable):
            return await _try_snapshots(connector, urls, sessions)
        sessions.close()
        await asyncio.sleep(_RETRY_S)
    return await _try_snapshots(connector, urls, sessions)


async def _try_snapshots(connector: Connector, urls: Sequence[str], sessions: ExitStack) -> list[_Source]:
    sources: list[_Source] = []
    for number, url in enumerate(urls):
        with naming(number):
            pausing, holding = [await connector.session(url, sessions) for _ in range(2)]
            if pausing.started_us != holding.started_us:
                raise JournalUnavailable(f"{url} has failed over. Retry.")
            sources.append(_Source(connector, number, url, pausing, holding))
    limit_s = connector.settings.answer_timeout_s
    await _on_all(sources, lambda source: source.holding.execute(_BEGIN), limit_s)
    await _on_all(sources, lambda source: source.pausing.execute(_PAUSE), _STEP_MAX_S)
    await _on_all(sources, _Source.export, _STEP_MAX_S)
    await _on_all(sources, _Source.resume, limit_s)
    return sources


async def _on_all(sources: list[_Source], step: Callable[[_Source], Awaitable[_T]], limit_s: float | None) -> list[_T]:
    """Run a step on all partitions at once. The first failure ends it everywhere."""

    async def run(source: _Source) -> _T:
        with naming(source.number):
            try:
                async with asyncio.timeout(limit_s):
                    return await step(source)
            except FAILURES as error:
                raise JournalUnavailable(
                    f"{source.url} cannot be backed up: {described(error)}. Check its server, its standby and its "
                    "open transactions, and retry."
                ) from error

    tasks = [asyncio.create_task(run(source)) for source in sources]
    try:
        return list(await asyncio.gather(*tasks))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
