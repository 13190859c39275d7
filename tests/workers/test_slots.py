"""The behavior that both kinds of slots have, and the arguments of ``Worker``."""

import os

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Worker, context
from actorkit.errors import ConfigurationError
from actorkit.workers.inline_slots import InlineSlots
from actorkit.workers.progress_cells import ProgressCells, shared_file
from actorkit.workflow.attempt.pools import RejectedChannel
from actorkit.workflow.output import encode_part
from tests.workers import slot_steps as steps
from tests.workers.slot_kit import Watched, processes


@pytest.fixture(params=["inline", pytest.param("processes", marks=pytest.mark.slow)])
async def slots(request):
    if request.param == "processes":
        async with processes(kill_after_s=100) as slots:
            yield slots
    else:
        async with ActorSystem() as system:
            slots = InlineSlots(system.runner.services, "slot-tests")
            yield slots
            await slots.close()


async def test_a_step_has_its_context_parts_and_progress(slots):
    assert "slot_context" in await slots.open()
    with context(user="ann"):
        attempt = Watched(slots, steps.slot_context, progress=encode_part(7))
    assert await attempt.result() == ("key-1", "ann", 7)
    assert attempt.parts == [("log", "part")]
    assert attempt.progress[-1] == 4_999
    assert await Watched(slots, steps.slot_echo, "x" * 900_000).result() == "x" * 900_000


async def test_each_error_has_its_kind_of_end(slots):
    """An error that cannot be pickled troubles Celery: https://github.com/mozilla/kitsune/pull/1753"""
    for what, kind, error in [
        ("rejection", "rejected", ""),
        ("hold", "held", "fix it"),
        ("exit", "failed", "SystemExit"),
        ("cancelled", "failed", "CancelledError"),
        ("unpicklable", "failed", "ValueError"),
        ("unstorable", "unstorable", "slot_raises"),
        ("flood", "incurable", "TooManyParts"),
    ]:
        end = await Watched(slots, steps.slot_raises, what).end
        assert (end.kind, error in end.error) == (kind, True), end
    for fields in ({"step": "gone"}, {"arguments": b"\x80"}):
        assert (await Watched(slots, steps.slot_echo, "", **fields).end).kind == "mismatch"
    for is_busy, kind in [(True, "failed"), (False, "incurable")]:
        attempt = Watched(slots, steps.slot_publishes)
        attempt.control.reject(RejectedChannel("log", "taken", is_busy))
        end = await attempt.end
        assert (end.kind, end.raised_in) == (kind, ("log",))


async def test_a_step_that_swallows_its_cancellation_has_no_result(slots):
    assert await Watched(slots, steps.slot_awaits).stopped()
    assert "timeout_s" in (await Watched(slots, steps.slot_awaits, timeout_s=0.01).end).error
    attempt = Watched(slots, steps.slot_awaits)
    await attempt.pids()
    await slots.close()
    assert attempt.end.result().kind == "stopped"
    attempt.control.stop()
    attempt.control.reject(RejectedChannel("", "late", True))


async def test_a_failure_is_logged_with_its_traceback():
    async with ActorSystem() as system:
        with capture_logs() as lines:
            await Watched(InlineSlots(system.runner.services, "slot-tests"), steps.slot_raises, "unpicklable").end
    assert [type(line["exc_info"]) for line in lines if line["event"] == "worker.attempt_failed"] == [ValueError]


def test_a_torn_write_of_progress_leaves_the_one_before(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)  # As on macOS.
    with open(shared_file(), "r+b", buffering=0) as file:
        cells = ProgressCells(file.fileno(), 1)
        cells.write(0, 7, 1, b"first")
        cells.write(0, 7, 2, b"second")
        assert (cells.read(0, 7), cells.read(0, 8)) == ((2, b"second"), (0, b""))
        os.pwrite(file.fileno(), b"torn", file.read().index(b"second"))
        assert cells.read(0, 7) == (1, b"first")
        cells.close()


@pytest.mark.parametrize(
    ("pools", "options", "named"),
    [
        ("gpu", {}, "slots"),
        ({"gpu": 0}, {}, "gpu"),
        ({"gpu": 1}, {"grace_s": float("nan")}, "grace_s"),
        ({"gpu": 1}, {"recycle_mb": 100}, "modules"),
        ({"gpu": 1}, {"modules": [steps]}, "names"),
        ({"gpu": 1}, {"modules": ["a"], "dependencies": steps.OVERRIDES}, "overrides"),
        ({"slot-tests": 1, "slot-tets": 1}, {}, "slot-tets.*slot-tests"),
        ({"slot-tests-empty": 1}, {}, "no steps"),
    ],
)
async def test_a_worker_rejects_mistakes_at_its_start(pools, options, named):
    async with ActorSystem() as system:
        with pytest.raises(ConfigurationError, match=named):
            await Worker(system, pools, **options).start()
