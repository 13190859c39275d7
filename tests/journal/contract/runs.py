"""The contract of the table of runs, as tests. ``JournalSpec`` includes it."""

from itertools import product

import msgspec
import pytest

from actorkit.journal.protocols import Append, Fenced, Refused, Store
from actorkit.journal.records import Appended, Conflict, Gone, RunEntry, RunNote, Settlement
from tests.journal.contract.kit import SHARDS, MakeStore, StoreSpec, owing, some_append

A, B = "transfer/a", "transfer/b"
RUNNING = RunNote("running", active=True)
HELD = RunNote("held", active=True, step="Wallet.hold", tries=3, why="the step was renamed")
WAITING = RunNote("waiting", active=False, step="Approval")


def noting(run: RunNote, *, stream: str = A, shard: int = 0, time_us: int = 100) -> Append:
    """Build an append that changes only the run's row."""
    return msgspec.structs.replace(owing(stream=stream, shard=shard, time_us=time_us), run=run)


def entry(run: RunNote, begun_us: int, changed_us: int, *, stream: str = A) -> RunEntry:
    return RunEntry(stream, run.phase, run.step, run.tries, run.why, begun_us, changed_us)


async def runs(store: Store, *phases: str) -> list[RunEntry]:
    """Read the runs of the workflow ``transfer`` in these phases, by default in all that the tests use."""
    phases = phases or ("running", "held", "waiting")
    return [run for phase in phases for run in await store.read_runs("transfer", phase, limit=10_000)]


@pytest.mark.asyncio
class RunSpec(StoreSpec):
    """The tests of the table of runs that every ``Store`` must pass."""

    async def test_an_append_writes_what_it_says_of_its_run(self, store: Store) -> None:
        assert await store.count_runs() == {}
        first = msgspec.structs.replace(some_append(0, stream=A, time_us=100), run=RUNNING)
        assert await store.append([first, some_append(0, stream=B)]) == [Appended(1), Appended(2)]
        assert await runs(store) == [entry(RUNNING, 100, 100)]
        assert await store.active_runs([0], after="", limit=9) == [A]

    async def test_the_next_note_takes_its_place_and_an_append_without_one_leaves_it(self, store: Store) -> None:
        await store.append([noting(RUNNING)])
        await store.append([noting(HELD, time_us=200)])
        await store.append([some_append(0, stream=A, time_us=300)])
        assert await runs(store) == [entry(HELD, 100, 200)]
        await store.append([noting(WAITING, time_us=400)])
        assert await runs(store) == [entry(WAITING, 100, 400)]
        assert await store.active_runs([0], after="", limit=9) == []
        await store.append([noting(RUNNING, time_us=500)])
        assert await runs(store) == [entry(RUNNING, 100, 500)]
        assert await store.active_runs([0], after="", limit=9) == [A]

    async def test_a_note_alone_leaves_no_record(self, store: Store) -> None:
        await store.append([some_append(0)])
        batch = [noting(RUNNING), msgspec.structs.replace(noting(HELD, stream=B), expected=0), some_append(1)]
        assert await store.append(batch) == [Appended(1), Appended(1), Appended(2)]
        assert await store.streams("transfer", after="", limit=9) == []
        assert len(await runs(store)) == 2

    async def test_of_several_notes_in_a_batch_the_last_one_that_is_stored_stays(self, store: Store) -> None:
        batch = [
            noting(RUNNING, time_us=100),
            noting(WAITING, time_us=101),
            noting(RUNNING, stream=B, time_us=102),
            noting(HELD, time_us=103),
            msgspec.structs.replace(noting(RUNNING, time_us=104), expected=5),
        ]
        assert await store.append(batch) == [Appended(0)] * 4 + [Conflict(0)]
        assert await runs(store) == [entry(RUNNING, 102, 102, stream=B), entry(HELD, 100, 103)]
        assert await store.append([noting(WAITING, time_us=200), noting(WAITING, time_us=201)]) == [Appended(0)] * 2
        assert await runs(store, "held", "waiting") == [entry(WAITING, 100, 201)]

    async def test_no_append_no_note(self, store: Store) -> None:
        await store.append([noting(RUNNING)])
        large = b"x" * (store.capabilities.payload_max_bytes + 1)
        batch = [
            msgspec.structs.replace(some_append(0, stream=A, epoch=2), run=HELD),
            msgspec.structs.replace(some_append(1, stream=A), run=HELD),
            msgspec.structs.replace(some_append(0, stream=A), run=HELD, settles=Settlement(B, 1 << 12)),
            msgspec.structs.replace(some_append(0, large, stream=A), run=HELD),
            msgspec.structs.replace(noting(HELD, stream=B), epoch=2),
        ]
        results = await store.append(batch)
        assert results[:3] + results[4:] == [Fenced(1), Conflict(0), Gone(), Fenced(1)]
        assert isinstance(results[3], Refused)
        assert await runs(store) == [entry(RUNNING, 100, 100)]

    async def test_what_a_note_may_be(self, store: Store) -> None:
        texts = "x" * 256, "\x00ä\U0001f600" * 85, "y" * 4096
        phase, step, why = texts
        largest = RunNote(phase, active=True, step=step, tries=1 << 40, why=why)
        too_large = [
            largest._replace(phase=phase + "x"),
            largest._replace(step=step + "xx"),
            largest._replace(why=why + "x"),
        ]
        refused = [noting(run, stream=B) for run in (*too_large, RUNNING._replace(step="\ud800"))]
        results = await store.append([noting(largest), *refused])
        assert results[0] == Appended(0)
        assert all(isinstance(result, Refused) for result in results[1:])
        assert await runs(store, phase) == [entry(largest, 100, 100)]
        assert await store.count_runs() == {("transfer", phase): 1}

    async def test_runs_are_found_by_phase_step_and_age(self, store: Store) -> None:
        everything: list[RunEntry] = []
        batch: list[Append] = []
        for n, (name, time_us, phase) in enumerate(product(("", "A.x", "A.y", "Z"), range(4), ("waiting", "done"))):
            for stream in (f"transfer/{n * 7 % 32}", f"transfer/{n * 7 % 32}+"):
                run = RunNote(phase, active=False, step=name)
                batch.append(noting(run, stream=stream, time_us=time_us))
                everything.append(entry(run, time_us, time_us, stream=stream))
        batch.append(noting(WAITING, stream="transferred/a"))
        assert all(isinstance(result, Appended) for result in await store.append(batch))
        everything.sort(key=lambda run: (run.step, run.begun_us, run.stream))
        for until_us, limit in product((None, -1, 0, 2, 3), (0, 1, 5, 100)):
            wanted = [
                run for run in everything if run.phase == "waiting" and (until_us is None or run.begun_us <= until_us)
            ]
            after: tuple[str, int, str] | None = None
            while True:
                page = await store.read_runs("transfer", "waiting", until_us=until_us, after=after, limit=limit)
                assert page == wanted[:limit]
                if not page:
                    break
                del wanted[:limit]
                after = page[-1].step, page[-1].begun_us, page[-1].stream
        assert await store.read_runs("transfer", "", limit=9) == []
        assert await store.read_runs("transfe", "waiting", limit=9) == []

    async def test_active_runs_are_found_by_shard(self, store: Store) -> None:
        names = [f"transfer/{n}" for n in range(40)]
        notes = (RUNNING, WAITING, HELD)
        await store.append([noting(notes[n % 3], stream=name, shard=n % SHARDS) for n, name in enumerate(names)])
        for shards in ([0], [1, 3], [3, 2, 1, 0], []):
            wanted = sorted(name for n, name in enumerate(names) if n % 3 != 1 and n % SHARDS in shards)
            for limit in (0, 1, 3, 100):
                assert await store.active_runs(shards, after="", limit=limit) == wanted[:limit]
                assert (
                    await store.active_runs(shards, after="transfer/2", limit=limit)
                    == [name for name in wanted if name > "transfer/2"][:limit]
                )

    async def test_runs_are_counted_by_type_and_phase(self, store: Store) -> None:
        count = 1300
        for phase, moved in (("running", count), ("done", 700)):
            note = RunNote(phase, active=phase == "running")
            batch = [noting(note, stream=f"transfer/{n}", shard=n % SHARDS) for n in range(moved)]
            assert await store.append(batch) == [Appended(0)] * moved
        await store.append([noting(RUNNING, stream="order/1")])
        assert await store.count_runs() == {
            ("transfer", "running"): 600,
            ("transfer", "done"): 700,
            ("order", "running"): 1,
        }

    async def test_runs_are_there_after_reopening(self, make: MakeStore, store: Store) -> None:
        if not store.capabilities.durable:
            pytest.skip("not durable")
        await store.append([noting(HELD), noting(WAITING, stream=B, shard=1)])
        before = await runs(store)
        await store.close()
        again = make()
        await again.open(None)
        assert await runs(again) == before
        assert await again.active_runs(range(SHARDS), after="", limit=9) == [A]
        await again.close()
