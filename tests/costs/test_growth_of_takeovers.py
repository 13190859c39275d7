"""A node that takes over many open runs replays each once, and only a bounded number at a time."""

import asyncio

import pytest

from actorkit import Run, workflow
from actorkit.testing import ActorSystems
from actorkit.workflow.runner import host
from tests.costs.growth import assert_no_growth
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

RECOVERIES = 8
deployed = {"is_fixed": False}


@workflow
async def faulty_order(run: Run) -> None:
    if not deployed["is_fixed"]:
        raise ValueError("a bug")


def costs_of_takeover(held, monkeypatch):
    systems = ActorSystems()

    async def perform():
        monkeypatch.setitem(deployed, "is_fixed", False)
        first = await systems()
        await asyncio.gather(*(first.get(faulty_order, str(id)).start() for id in range(held)))
        await until(lambda: first.runner.under_way == 0, "all runs are held")
        assert await first.store.count_runs() == {("faulty_order", "held"): held}
        await first.stop()

        monkeypatch.setitem(deployed, "is_fixed", True)
        recover = host.RunCoordinator._recover
        replaying, counts = set(), []

        async def counted_recover(coordinator):
            replaying.add(coordinator)
            counts.append(len(replaying))
            await recover(coordinator)
            replaying.remove(coordinator)

        async def are_done():
            return await first.store.count_runs() == {("faulty_order", "done"): held}

        with monkeypatch.context() as patch:
            patch.setattr(host.RunCoordinator, "_recover", counted_recover)
            await systems(journal=first.store)
            await until(are_done, "all runs are done")
        return {"replays at once": max(counts), "replays of a run": len(counts) / held}

    return systems.run(perform())


def test_a_takeover_replays_a_bounded_number_of_runs_at_once(monkeypatch):
    monkeypatch.setattr(host, "_RECOVERIES_MAX", RECOVERIES)
    small = costs_of_takeover(2 * RECOVERIES, monkeypatch)
    large = costs_of_takeover(20 * RECOVERIES, monkeypatch)
    assert_no_growth(small, large, "replays at once")
    assert large["replays at once"] == RECOVERIES
    assert large["replays of a run"] == 1
