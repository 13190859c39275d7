"""Creates partitioned PostgreSQL journals. Open one as any other: ``PostgresJournal(urls[0])``."""

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import pytest

from actorkit._base.postgres.address import parse_address
from actorkit.journal.partitioned import decisions, partition
from actorkit.journal.postgres.partitions.creating import create_partitioned
from actorkit.journal.postgres.partitions.layout import Connector
from tests.support.postgres import PostgresServer
from tests.support.waiting import PATIENCE_S

__all__ = ["create_journal", "journal_in_schemas", "schema_urls", "wait_for_late_partitions"]


def wait_for_late_partitions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the routers that are created next wait for a slow partition.

    A router gives up on a late partition, and a node then retries. A test that calls a router itself does not.
    """
    monkeypatch.setattr(partition, "_PATIENCE_MIN_S", PATIENCE_S)
    monkeypatch.setattr(partition, "_SILENT_S", PATIENCE_S)
    monkeypatch.setattr(decisions, "_RESOLVE_S", PATIENCE_S)


def schema_urls(server: PostgresServer, count: int) -> list[str]:
    """Return the URLs of ``count`` unused schemas."""
    return [f"{server.url}&schema={server.new_schema()}" for _ in range(count)]


def create_journal(urls: Sequence[str], *, shards: int | None = None, standby: bool = False) -> str:
    """Create a journal with a partition at each URL, and return home's, the first. Works in async tests too."""
    creating = create_partitioned(Connector(parse_address(urls[0])), urls[1:], shards=shards, standby=standby)
    thread = ThreadPoolExecutor(1)
    created = thread.submit(asyncio.run, asyncio.wait_for(creating, PATIENCE_S))
    thread.shutdown(wait=False)  # A `with` block would go on waiting after the test's time limit.
    created.result()
    return urls[0]


def journal_in_schemas(server: PostgresServer, count: int, *, shards: int | None = None) -> str:
    """Create a journal of ``count`` partitions in new schemas of one database, and return its URL."""
    return create_journal(schema_urls(server, count), shards=shards)
