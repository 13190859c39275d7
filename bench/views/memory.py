"""The memory of a view's entries, their cost for the garbage collector, and the CPU time to store and index them.

    git worktree add ../released COMMIT
    python -m bench.views.memory [--entries 1000000] [--against ../released]

Each measurement is a new process. Memory is the growth of its resident set, so it includes pycrdt's. A peer receives
the whole document of each shard, as in a join. A node that is alone stores each value as its entity's owner does.
"""

import gc
import json
import os
import pickle
import random
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from statistics import median
from tempfile import TemporaryFile
from typing import Any

import click
import msgspec

# This file also runs on other checkouts, so it imports nothing from bench.
from actorkit import Event, PersistentActor, State, applies, by, by_each, by_range, by_window, published
from actorkit.persistence.declaration import entity_type_of
from actorkit.readmodel.reading.value_versions import VALUE_VERSION_BYTES, value_version_of, versioned
from actorkit.readmodel.replication.catalog import Catalog
from actorkit.readmodel.replication.documents import NOTHING
from actorkit.readmodel.replication.tables import ReadModelCounters, Tables

THIS_TREE = Path(__file__).resolve().parents[2]
SHARDS = 256
UPDATES_MAX = 20_000
UPDATES_PER_BATCH = 100
NEW_YEAR = datetime(2027, 1, 1, tzinfo=UTC)


class Article(msgspec.Struct, frozen=True):
    """Five small fields."""

    author: str
    tags: tuple[str, ...]
    score: int
    created: datetime
    reads: int


class Pool(msgspec.Struct, frozen=True):
    """The fields of a pool in the capacity service."""

    pool_id: str
    capacity: int
    remaining: int
    version: int
    region: str
    starts_at: datetime
    ends_at: datetime
    labels: dict[str, str]


def article(number: int, version: int, moves: int) -> Article:
    """``version`` changes a field without an index, and ``moves`` a field with one."""
    tags = (f"tag-{number % 50}", f"topic-{number % 7}")
    created = NEW_YEAR + timedelta(seconds=number * 7919 % 10**7)
    return Article(f"author-{number % 1000}", tags, (number * 31 + moves * 97) % 5000, created, version)


def pool(number: int, version: int, moves: int) -> Pool:
    """Like ``article``."""
    start = NEW_YEAR + timedelta(hours=number * 7919 % 8760)
    end = start + timedelta(hours=1 + number % 5 + moves)
    labels = {"tier": f"tier-{number % 3}", "venue": f"venue-{number % 200}"}
    return Pool(f"id-{number}", 1000, 1000 - version, version, f"region-{number % 20}", start, end, labels)


class Changed(Event):
    """The only event."""


class Counted(State):
    """The number of events."""

    changes: int = 0

    @applies(Changed)
    def changed(self, event: Changed) -> None:
        self.changes += 1


class Item(PersistentActor[Counted, Changed]):
    """Declares the views. The benchmark makes their values without a journal."""

    @published
    def unindexed(self) -> Article:
        return article(0, self.state.changes, 0)

    @published(indexes=[by("author"), by_each("tags"), by_range("score"), by_range("created")])
    def articles(self) -> Article:
        return article(0, self.state.changes, 0)

    @published(indexes=[by("region"), by_each("labels"), by_window("starts_at", "ends_at"), by_range("pool_id")])
    def pools(self) -> Pool:
        return pool(0, self.state.changes, 0)


VALUES: dict[str, Callable[[int, int, int], Any]] = {"unindexed": article, "articles": article, "pools": pool}
CASES = ("unindexed:alone", "articles:alone", "articles:peer", "pools:peer")


class Node:
    """The parts of a node that hold one view."""

    def __init__(self, view: str, entries: int) -> None:
        self._value = VALUES[view]
        self._entries = entries
        self._tables = Tables(ReadModelCounters())
        self._tables.add(entity_type_of(Item))
        self._table: Any = self._tables.get("Item", view)
        self._catalog = Catalog(SHARDS, owned_since=lambda shard: 0)

    def _encoded(self, numbers: Iterable[int], version: int, moves: int) -> dict[str, bytes]:
        values = {}
        for number in numbers:
            payload = msgspec.msgpack.encode(self._value(number, version, moves))
            values[f"{self._table.prefix}id-{number}"] = versioned(value_version_of(version, 1), payload)
        return values

    def _shards(self) -> Iterator[tuple[int, dict[str, bytes]]]:
        for shard in range(SHARDS):
            self._catalog.begin(shard, 1, 1)
            yield shard, self._encoded(range(shard, self._entries, SHARDS), 1, 0)

    def send(self) -> None:
        """Write the document of each shard to standard output."""
        for shard, values in self._shards():
            for key, data in values.items():
                self._catalog.put(shard, key, data)
            pickle.dump(self._catalog.missing(shard, NOTHING), sys.stdout.buffer)
            self._catalog.forget()

    def _load_alone(self) -> float:
        table = self._table
        cpu_s = 0.0
        for shard, values in self._shards():
            began_s = time.process_time()
            for key, data in values.items():
                value = table.published.decode(data[VALUE_VERSION_BYTES:])
                table.values.publish(key.removeprefix(table.prefix), 1, value)
                self._catalog.put(shard, key, data)
            cpu_s += time.process_time() - began_s
        return cpu_s

    def _load_as_peer(self) -> float:
        began_s = time.process_time()
        for _ in range(SHARDS):
            self._tables.take(self._catalog.take(pickle.load(sys.stdin.buffer)) or {})
        return time.process_time() - began_s

    def _update_us(self, version: int, moves: int) -> float:
        numbers = random.Random(version).sample(range(self._entries), min(self._entries, UPDATES_MAX))
        cpu_s = 0.0
        for at in range(0, len(numbers), UPDATES_PER_BATCH):
            values = self._encoded(numbers[at : at + UPDATES_PER_BATCH], version, moves)
            began_s = time.process_time()
            self._tables.take(values)
            cpu_s += time.process_time() - began_s
        return cpu_s / len(numbers) * 1e6

    def measure(self, role: str) -> dict[str, float]:
        """Load the view, change it, and collect garbage."""
        empty_ms = _collection_ms()
        objects = len(gc.get_objects())
        empty_bytes = _resident_bytes()
        load_s = self._load_as_peer() if role == "peer" else self._load_alone()
        assert len(self._table.values.entries) == self._entries
        return {
            "bytes per entry": (_resident_bytes() - empty_bytes) / self._entries,
            "load, µs per entry": load_s / self._entries * 1e6,
            "update, µs": self._update_us(2, 0),
            "update of an indexed field, µs": self._update_us(3, 1),
            "added to a full collection, ms": _collection_ms() - empty_ms,
            "tracked objects per entry": (len(gc.get_objects()) - objects) / self._entries,
        }


def _collection_ms() -> float:
    gc.collect()
    began_s = time.process_time()
    gc.collect()
    return (time.process_time() - began_s) * 1000


def _resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def _measured(tree: Path, case: str, entries: int) -> dict[str, float]:
    view, role = case.split(":")
    # Each tree runs its own copy of this file, which imports private modules.
    command = [sys.executable, "-P", str(tree / "bench/views/memory.py"), "--entries", str(entries), "--child"]
    env = {**os.environ, "PYTHONPATH": str(tree)}
    with TemporaryFile() as documents:
        if role == "peer":
            subprocess.run([*command, f"{view}:send"], env=env, stdout=documents, check=True)
            documents.seek(0)
        return dict(json.loads(subprocess.check_output([*command, case], env=env, stdin=documents)))


@click.command()
@click.option("--against", type=click.Path(exists=True, resolve_path=True, path_type=Path), help="Another checkout.")
@click.option("--entries", type=click.IntRange(1), default=100_000, show_default=True)
@click.option("--rounds", type=click.IntRange(1), default=1, show_default=True, help="Measurements of each tree.")
@click.option("--case", "cases", type=click.Choice(CASES), multiple=True, default=CASES)
@click.option("--child", hidden=True)
def main(against: Path | None, entries: int, rounds: int, cases: tuple[str, ...], child: str | None) -> None:
    """Measure a view in this tree (the first column), and in another checkout (the second)."""
    if child is not None:
        view, role = child.split(":")
        if role == "send":
            Node(view, entries).send()
        else:
            print(json.dumps(Node(view, entries).measure(role)))
        return
    trees = [THIS_TREE]
    if against is not None:
        if not (against / "actorkit" / "__init__.py").exists():
            raise click.BadParameter(f"{against} is not a checkout of actorkit.", param_hint="--against")
        trees.append(against)
    for case in cases:
        results = [[_measured(tree, case, entries) for tree in trees] for _ in range(rounds)]
        print(f"{case}, {entries:,} entries")
        for name in results[0][0]:
            medians = [median(result[name] for result in of_tree) for of_tree in zip(*results, strict=True)]
            print(f"  {name:32}", *[f"{each:10,.1f}" for each in medians])


if __name__ == "__main__":
    main()
