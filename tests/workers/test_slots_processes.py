"""Slot processes. A link names a report on Celery's prefork pool with the test's situation."""

# ruff: noqa: ASYNC240

import asyncio
import ctypes
import gc
import os
import resource
import signal
import sys
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from actorkit.errors import ConfigurationError
from actorkit.persistence.erasure import Vault
from tests.support.waiting import until
from tests.workers import slot_steps as steps
from tests.workers.slot_kit import STEPS, Watched, are_dead, exists, processes

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


async def test_a_dependency_opens_once_for_each_slot_and_survives_a_clean_stop(capfd):
    async with processes(2, kill_after_s=100) as slots:

        async def identities():
            return await asyncio.gather(*(Watched(slots, steps.slot_identity).result() for _ in range(2)))

        before = await identities()
        assert [index for _, index, _ in before] == ["0", "1"]
        attempt = Watched(slots, steps.slot_blocks, "polls")
        await attempt.pids()
        assert await attempt.stopped()
        assert await identities() == before
    assert capfd.readouterr().out.count("the model is closed") == 2
    assert are_dead(pid for pid, _, _ in before)


@pytest.mark.parametrize(
    ("call", "kill_after_s"),
    [
        ((steps.slot_blocks, "gil", True), 0.05),
        ((steps.slot_blocks, "polls", True), 600),
        ((steps.slot_awaits, "to_thread"), 600),
        ((steps.slot_awaits, "thread"), 600),
    ],
)
async def test_nothing_of_a_stopped_step_keeps_running(call, kill_after_s):
    """https://github.com/celery/celery/issues/1106 and https://github.com/celery/celery/issues/2353"""
    async with processes(kill_after_s=kill_after_s) as slots:
        attempt = Watched(slots, *call)
        pids = await attempt.pids()
        assert await attempt.stopped()
        assert are_dead(pids)
        assert await Watched(slots, steps.slot_awaits).stopped(), "while it waits for the new process"


@pytest.mark.heavy
async def test_the_time_limit_spares_dependencies_and_stops_a_step_that_holds_the_gil():
    """https://github.com/celery/billiard/pull/204"""
    async with processes() as slots:
        await Watched(slots, steps.slot_loads_slowly, timeout_s=0.8).result()
        attempt = Watched(slots, steps.slot_blocks, "gil", True, timeout_s=0.2)
        end = await attempt.end
        assert (end.kind, "timeout_s=0.2" in end.error) == ("failed", True)
        assert all(map(are_dead, attempt.progress))


async def test_a_crash_names_its_cause_keeps_the_progress_and_leaks_nothing(capfd):
    """https://github.com/celery/billiard/issues/408 and https://github.com/celery/celery/issues/1768"""
    async with processes() as slots:
        descriptors = len(os.listdir("/dev/fd"))
        for how, cause in [("segfault", "SIGSEGV"), ("kill", "OOM"), ("exit", "status 0")]:
            attempt = Watched(slots, steps.slot_crashes, how)
            end = await attempt.end
            assert (end.kind, cause in end.error) == ("crashed", True), end
            assert attempt.progress[-1] == 4_999
            assert are_dead([attempt.parts[0][1]])
        assert len(os.listdir("/dev/fd")) <= descriptors
    assert "in slot_crashes" in capfd.readouterr().err


async def test_steps_that_share_a_process_are_blamed_only_when_alone():
    async with processes(3, slots_per_process=3, kill_after_s=100) as slots:
        bystander, cancelled = Watched(slots, steps.slot_awaits), Watched(slots, steps.slot_awaits)
        assert await bystander.pids() == await cancelled.pids()
        assert await cancelled.stopped()
        assert (await Watched(slots, steps.slot_crashes, "exit", is_alone=True).end).kind == "crashed"
        extra, _, _ = await Watched(slots, steps.slot_identity, is_alone=True).result()
        await until(lambda: are_dead([extra]))
        assert not bystander.end.done()
        assert (await Watched(slots, steps.slot_crashes, "exit").end).kind == "shared"
        assert (await bystander.end).kind == "shared"


async def test_recycling_loses_no_result():
    """https://github.com/celery/celery/issues/3085 and https://github.com/celery/celery/issues/4809"""
    async with processes(recycle_mb=150) as slots:
        first, second, third = [await Watched(slots, steps.slot_leaks, mb).result() for mb in (0, 150, 0)]
        assert first == second != third
        assert are_dead([first])


async def test_a_step_may_start_processes_which_inherit_nothing():
    """https://github.com/celery/celery/issues/1709"""
    async with processes() as slots:
        assert await Watched(slots, steps.slot_inherited).result() == "[]"
        for method in ("fork", "spawn"):
            assert await Watched(slots, steps.slot_multiprocessing, method).result() == [3, 0, -signal.SIGTERM]


async def test_signals_for_the_whole_service_do_not_end_a_step():
    """https://github.com/celery/celery/issues/7324"""
    async with processes() as slots:
        attempt = Watched(slots, steps.slot_blocks, "polls")
        for pid in await attempt.pids():
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
                os.kill(pid, number)
        Path("finish").touch()
        await attempt.result()


@pytest.mark.heavy_cases("19")
@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL])
async def test_an_idle_slot_that_is_frozen_or_dead_costs_no_attempt(number):
    """https://github.com/celery/celery/issues/4185"""
    async with processes(accept_timeout_s=2) as slots:
        pid, _, _ = await Watched(slots, steps.slot_identity).result()
        os.kill(pid, number)
        assert (await Watched(slots, steps.slot_echo, "x" * 900_000).end).kind == "shared"
        assert are_dead([pid])


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL])
async def test_a_step_is_stopped_although_its_guard_is_frozen_or_dead(number):
    async with processes(kill_after_s=0.05) as slots:
        attempt = Watched(slots, steps.slot_blocks, "gil", True)
        pids = await attempt.pids()
        os.kill(pids[1], number)
        assert await attempt.stopped()
        assert are_dead(pids)


@pytest.mark.skipif(sys.platform != "linux", reason="platform: only Linux lets a process adopt orphans")
async def test_a_worker_that_adopts_orphans_like_process_1_reaps_them():
    set_child_subreaper = 36
    assert ctypes.CDLL(None).prctl(set_child_subreaper, 1, 0, 0, 0) == 0
    try:
        async with processes() as slots:
            attempt = Watched(slots, steps.slot_crashes, "exit")
            await attempt.end
            assert not exists(attempt.parts[0][1])
    finally:
        ctypes.CDLL(None).prctl(set_child_subreaper, 0, 0, 0, 0)


@pytest.mark.heavy
async def test_a_slot_that_cannot_restart_backs_off_and_returns_its_steps():
    """https://github.com/attevon-llc/OpenTranscribe/issues/631"""
    Path("fragile.py").write_text("import os; assert not os.path.exists('broken'), 'half deployed'")
    async with processes(modules=("fragile", STEPS)) as slots:
        Path("broken").touch()
        with capture_logs() as lines:
            await Watched(slots, steps.slot_crashes, "exit").end
            for _ in range(2):
                end = await Watched(slots, steps.slot_echo, "").end
                assert (end.kind, "half deployed" in end.error) == ("mismatch", True)
        assert [line["retry_in_s"] for line in lines if "retry_in_s" in line] == [0.2, 0.4]
        Path("broken").unlink()
        await Watched(slots, steps.slot_echo, "").result()


@pytest.mark.parametrize(
    ("source", "options", "named"),
    [
        ("import lacking", {}, "(?s)jobs.py.*lacking"),
        ("import os; os._exit(7)", {}, "status 7"),
        ("import time; time.sleep(600)", {"open_timeout_s": 0.1}, "open_timeout_s"),
        ("", {"modules": ("jbos",)}, "no module jbos"),
        ("", {"dependencies": "jobs:FAKES"}, "FAKES"),
    ],
)
async def test_a_failed_start_says_why(source, options, named):
    Path("jobs.py").write_text(source)
    with pytest.raises(ConfigurationError, match=named):
        await processes(**{"modules": ("jobs",), **options}).__aenter__()


async def test_more_slots_than_descriptors_are_an_error_at_the_start():
    """https://github.com/celery/celery/issues/3560"""
    gc.collect()
    limits, before = resource.getrlimit(resource.RLIMIT_NOFILE), len(os.listdir("/dev/fd"))
    resource.setrlimit(resource.RLIMIT_NOFILE, (before + 12, limits[1]))
    try:
        with pytest.raises(ConfigurationError, match="fewer slots"):
            await processes(170).__aenter__()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert len(os.listdir("/dev/fd")) <= before


SETUP = """
import django, django.conf, django.db
from opentelemetry.sdk.trace import TracerProvider, export
import actorkit.otel

provider = TracerProvider()
provider.add_span_processor(export.BatchSpanProcessor(export.ConsoleSpanExporter(), schedule_delay_millis=600_000))
actorkit.otel.instrument(provider)
django.conf.settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.db"}})
django.setup()

@actorkit.step_hook
def query(attempt):
    if attempt.step == "slot_identity":
        print("selected", django.db.connection.cursor().execute("select 42").fetchone())
    yield
"""


async def test_tracing_django_hooks_overrides_and_sealed_values_work(capfd):
    Path("project_setup.py").write_text(SETUP)
    async with Vault("sqlite:///keys.db") as vault:
        sealed = await vault.seal("ann", "secret")
    async with processes(modules=("project_setup", STEPS), dependencies=f"{STEPS}:OVERRIDES") as slots:
        assert (await Watched(slots, steps.slot_identity).result())[2] == "fake"
        assert await Watched(slots, steps.slot_unseals, sealed).result() == "secret"
    printed = capfd.readouterr().out
    assert "selected (42,)" in printed
    assert "step slot_unseals" in printed


async def test_def_and_async_steps_get_the_main_thread_and_leave_no_alarm_behind():
    async with processes() as slots:
        assert await Watched(slots, steps.slot_sets_an_alarm, 0.05).result() == "gave up"
        assert await Watched(slots, steps.slot_sets_an_alarm, 600).result() == "forgot the alarm"
        assert await Watched(slots, steps.slot_reads_the_alarm).result() == 0


async def test_a_signal_handler_in_a_shared_process_fails_with_the_remedy():
    async with processes(2, slots_per_process=2) as slots:
        assert "one slot per process" in (await Watched(slots, steps.slot_sets_an_alarm, 0.05).end).error


@pytest.mark.skipif(sys.platform != "linux", reason="platform: only Linux lets a process adopt orphans")
@pytest.mark.parametrize(
    ("is_orphan", "ending"), [(False, "polls"), (True, "polls"), (False, "ignores"), (True, "crash")]
)
async def test_a_program_that_leaves_the_process_group_dies_with_its_step(is_orphan, ending):
    async with processes(kill_after_s=0.05 if ending == "ignores" else 600) as slots:
        attempt = Watched(slots, steps.slot_starts_a_session, is_orphan, ending)
        pids = await attempt.pids()
        if ending == "crash":
            assert (await attempt.end).kind == "crashed"
        else:
            assert await attempt.stopped()
        assert are_dead(pids)


@pytest.mark.parametrize("later", ["the worker stops", "another step crashes"])
async def test_the_daemon_of_a_finished_step_outlives_the_slot(later):
    async with processes() as slots:
        daemon = await Watched(slots, steps.slot_starts_a_daemon).result()
        if later == "another step crashes":
            assert (await Watched(slots, steps.slot_starts_a_session, True, "crash").end).kind == "crashed"
    assert not are_dead([daemon])
    os.kill(daemon, signal.SIGKILL)
