"""`tune_gc` raises the collector's thresholds, restores them, and leaves the application's own settings alone."""

import asyncio
import gc
import itertools
import os
import subprocess
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

import actorkit
from actorkit import tune_gc


@pytest.fixture(scope="module")
def python_defaults():
    return tuple(
        map(int, subprocess.check_output([sys.executable, "-c", "import gc; print(*gc.get_threshold())"]).split())
    )


@pytest.fixture(autouse=True)
def defaults(python_defaults):
    before = gc.get_threshold()
    gc.set_threshold(*python_defaults)
    yield python_defaults
    gc.set_threshold(*before)


def is_tuned():
    return gc.get_threshold()[0] == 20_000


class Cycle:
    def __init__(self):
        self.me = self


def test_a_block_tunes_and_restores_even_after_an_error(defaults):
    with tune_gc():
        assert is_tuned()
        assert gc.get_threshold()[2] == defaults[2]
    assert gc.get_threshold() == defaults
    with pytest.raises(KeyError), tune_gc():
        raise KeyError
    assert gc.get_threshold() == defaults


async def test_a_cancelled_lifespan_restores(defaults):
    entered = asyncio.Event()

    async def lifespan():
        async with tune_gc():
            entered.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(lifespan())
    await entered.wait()
    assert is_tuned()
    task.cancel()
    await asyncio.wait([task])
    assert gc.get_threshold() == defaults


def test_run_tunes_and_restores(defaults):
    async def main():
        return is_tuned()

    assert actorkit.run(main())
    assert gc.get_threshold() == defaults


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_overlapping_tunings_end_in_any_order_and_more_than_once(order, defaults):
    tunings = [tune_gc() for _ in order]
    for number in order:
        assert is_tuned()
        tunings[number].restore()
        tunings[number].restore()
    assert gc.get_threshold() == defaults


def test_one_tuning_serves_several_lifespans(defaults):
    tuning = tune_gc()
    for _ in range(2):
        with tuning:
            assert is_tuned()
        assert gc.get_threshold() == defaults


def test_threads_leave_the_defaults_behind(defaults):
    def tune(_):
        for _ in range(2_000):
            with tune_gc():
                pass

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(tune, range(4)))
    finally:
        sys.setswitchinterval(interval_s)
    assert gc.get_threshold() == defaults


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_inherits_the_tuning_and_can_end_it(defaults):
    with tune_gc() as tuning:
        if (pid := os.fork()) == 0:
            status = 1
            try:
                inherited = is_tuned()
                tuning.restore()
                status = int(not inherited or gc.get_threshold() != defaults)
            finally:
                os._exit(status)
        assert os.waitpid(pid, 0)[1] == 0
        assert is_tuned()


@pytest.mark.parametrize("own", [(0,), (100,), (50_000, 20, 20), (20_000, 50, 10)])
def test_thresholds_that_were_set_before_stay(own):
    gc.set_threshold(*own)
    expected = gc.get_threshold()
    with tune_gc():
        assert gc.get_threshold() == expected
    assert gc.get_threshold() == expected


def test_thresholds_that_are_set_meanwhile_stay():
    with tune_gc():
        gc.set_threshold(5_000)
        expected = gc.get_threshold()
        with tune_gc():
            assert gc.get_threshold() == expected
    assert gc.get_threshold() == expected


def test_a_disabled_collector_stays_disabled():
    gc.disable()
    try:
        with tune_gc():
            assert not gc.isenabled()
        assert not gc.isenabled()
    finally:
        gc.enable()


def test_objects_that_the_application_froze_stay_frozen():
    cycle = Cycle()
    gc.freeze()
    with tune_gc():
        pass
    assert not any(each is cycle for each in gc.get_objects())


def test_a_cycle_from_before_the_tuning_is_collected():
    older = [Cycle()]
    reference = weakref.ref(older[0])

    async def main():
        older.clear()
        gc.collect()
        return reference()

    assert actorkit.run(main()) is None


def test_new_cycles_are_collected_without_a_call():
    with tune_gc():
        reference = weakref.ref(Cycle())
        for _ in range(100_000):
            Cycle()
        assert reference() is None
