"""The contract of the optional part ``RunAttributes``, as tests. ``JournalSpec`` includes it."""

from random import Random

import pytest
from msgspec.structs import replace

from actorkit.journal.parts import RunAttributes
from actorkit.journal.protocols import Append, Fenced, Refused, Store
from actorkit.journal.records import Appended, Conflict, RunKey, RunNote, RunSearch, StreamOrigin
from tests.journal.contract.kit import StoreSpec, some_append
from tests.journal.contract.runs import HELD, RUNNING, A, B, entry, noting


def attributed(
    attributes: dict[str, str] | None, *, stream: str = A, time_us: int = 100, run: RunNote = RUNNING
) -> Append:
    """Build an append that changes only the run's row and its attributes."""
    return replace(noting(run, stream=stream, time_us=time_us), run_attributes=attributes)


def deleting(expected: int, *, stream: str = A) -> Append:
    """Build the append with which retention removes a run."""
    return replace(some_append(expected, stream=stream), origin=StreamOrigin(expected + 1, deletes=True))


async def _runs_with(index: RunAttributes, name: str, value: str) -> list[RunKey]:
    return await index.runs_with(name, value, since_us=0, before=RunSearch().before, limit=9)


@pytest.mark.asyncio
class RunAttributeSpec(StoreSpec):
    """The tests of ``RunAttributes``."""

    async def test_attributes_stay_until_an_append_replaces_them(self, store: Store) -> None:
        await store.append([attributed({"a": "1", "b": "2"}), noting(RUNNING, stream=B)])
        await store.append([noting(HELD, time_us=200)])
        assert await store.attributed_runs([A, B, "no/run"]) == [(entry(HELD, 100, 200), {"a": "1", "b": "2"})]
        await store.append([attributed({"c": "1"}, time_us=300), attributed({"a": ""}, time_us=400), noting(HELD)])
        assert await store.attributed_runs([A]) == [(entry(HELD, 100, 100), {"a": ""})]
        assert await _runs_with(store, "a", "") == [(100, A)]
        assert await _runs_with(store, "a", "1") == []
        await store.append([attributed({})])
        assert await store.attributed_runs([A]) == []

    async def test_no_append_no_attributes(self, store: Store) -> None:
        other = attributed({"a": "2"})
        batch = [
            attributed({"a": "1"}),
            replace(other, epoch=2),
            replace(other, expected=5),
            attributed({"a": "\ud800"}),
        ]
        assert list(map(type, await store.append(batch))) == [Appended, Fenced, Conflict, Refused]
        assert await store.attributed_runs([A]) == [(entry(RUNNING, 100, 100), {"a": "1"})]

    async def test_the_runs_of_a_value_are_read_newest_first(self, store: Store) -> None:
        keys = [(n // 2, f"transfer/{n}") for n in range(8)]
        await store.append([attributed({"a": "x", "b": "y", "c": "x"}, stream=name, time_us=at) for at, name in keys])
        assert await store.runs_with("a", "x", since_us=1, before=keys[7], limit=9) == keys[6:1:-1]
        assert await store.runs_with("a", "x", since_us=0, before=keys[7], limit=2) == keys[6:4:-1]
        assert await _runs_with(store, "b", "x") == []
        assert [await store.next_attribute_name("x", after=name) for name in ("", "a", "c")] == [
            "a",
            "c",
            None,
        ]

    async def test_the_longest_id_can_have_the_longest_attribute(self, store: Store) -> None:
        # Random characters of four bytes, which no index can compress.
        text = "".join(map(chr, Random(1).sample(range(0x20000, 0x2A000), 900)))
        stream, name, value = f"transfer/\0{text[:255]}", text[256:320], f"\0{text[320:]}"
        assert await store.append([attributed({name: value}, stream=stream)]) == [Appended(0)]
        assert await _runs_with(store, name, value) == [(100, stream)]
        assert [run.attributes for run in await store.attributed_runs([stream])] == [{name: value}]

    async def test_a_reused_id_inherits_no_attributes(self, store: Store) -> None:
        await store.use_feature("deletion")
        await store.append([attributed({"a": "1"})])
        await store.append([deleting(0), attributed({"b": "1"}, time_us=200)])
        await store.append([attributed({"a": "1"}, stream=B), deleting(0, stream=B), noting(RUNNING, stream=B)])
        assert await store.attributed_runs([A, B]) == [(entry(RUNNING, 200, 200), {"b": "1"})]
        assert await _runs_with(store, "b", "1") == [(200, A)]
        await store.append([deleting(1)])
        assert await store.next_attribute_name("1", after="") is None
