"""The comparison of job queues checks every job, and the page shows its results."""

import json
import os
import sys
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench.compare.__main__ import RESULTS
from bench.compare.job_systems import SHARED
from bench.compare.jobs import QUICK, Measurement, Plan
from bench.compare.processes import RunningProgram
from bench.compare.programs.job_queue import PIPE
from tests.compare.pages import rendered

pytestmark = pytest.mark.thorough

FAULTY_QUEUE = """
from contextlib import asynccontextmanager
from bench.compare.programs.harness import serve
from bench.compare.programs.job_queue import JobControl, JobQueue, report_start

async def enqueue(number):
    for _ in range({0: 2, 1: 0, 2: 0}.get(number, 1)):
        report_start(number)

async def succeeded():
    return [0, 1, 4]

@asynccontextmanager
async def start(database):
    yield JobQueue(enqueue, None, succeeded, [])

serve(start, front_end=None, control=JobControl)
"""
"""Job 0 runs twice, 1 succeeds without running, 2 never runs, 3 loses its result, and 4 is right."""


@pytest.mark.slow
@pytest.mark.heavy
def test_a_real_worker_runs_jobs_while_the_backlog_is_kept(postgres, tmp_path):
    def new_database():
        name = postgres.new_schema()
        postgres.make_database(name)
        return postgres.url.replace("/postgres?", f"/{name}?")

    server = SimpleNamespace(new_database=new_database, cpu_s=lambda: 0)
    plan = replace(QUICK, backlog=30, warm_up_s=0.05, round_s=0.1, drain_s=30)
    measurement = Measurement(server, tmp_path, plan, lambda _: Path(sys.executable))

    result = measurement.backlog(SHARED, SHARED.settings | {"callers": 4, "slots": 2})

    assert result["verified"] >= 3
    assert result["rounds"][0]["waiting"] <= 30 + 4
    assert result["drains"][0]["waiting"] == 0
    assert result["rounds_without"][0]["waiting"] == 0
    assert result["filled_mb"] > 0


@pytest.mark.slow
def test_the_audit_finds_repeated_skipped_and_unstored_jobs(tmp_path):
    os.mkfifo(tmp_path / PIPE)
    with RunningProgram([sys.executable, "-c", FAULTY_QUEUE], "no database", tmp_path) as program:
        program.ask("fill", 1, 5)
        assert program.ask("audit") == {"done": 1, "waiting": 1, "wrong": 3}


def test_the_page_divides_both_rates_of_actorkit_by_each_peers(tmp_path):
    def rounds(*rates):
        cpu = {"producer_cpu_us": 300, "workers_cpu_us": 200, "server_cpu_us": 100}
        return [{"per_second": rate, "waiting": 99_000, **cpu} for rate in rates]

    latency = {"settings": {}, "p50_ms": 5, "p99_ms": 9, "idle_percent": {"producer": 1, "workers": 20, "server": 3}}
    common = {"settings": {"workers": 2}, "latency": latency, "verified": 1234, "versions": {}}
    rates = {"isolated": (300, 600), "shared": (900, 1200), "dbos": (300, 300), "procrastinate": (600, 600)}
    stored = json.loads(RESULTS.read_text())["actorkit"]
    jobs = {
        "machine": stored["machine"] | {"busy_percent": 90},
        "postgres": stored["postgres"],
        "plan": asdict(Plan()),
        "systems": {name: {**common, "rounds": rounds(*each)} for name, each in rates.items()},
        "reruns_s": [3, 4, 6],
        "backlog": {"before_mb": 60, "filled_mb": 180, "loaded_mb": 210, "rounds": rounds(700)},
    }

    first, text = rendered({"jobs": jobs}, tmp_path)

    assert "| procrastinate | **0.50** | 1.50 |" in first
    assert "| DBOS queues | 1.00 | 3.00 |" in first
    assert "under some load:** procrastinate.\n" in first
    assert "measurement of jobs began." in first
    assert "An earlier start of a job" not in first
    assert "| DBOS queues | 300 (300 to 300) | 300 + 200 + 100 | 1.00 to 2.00 | 3.00 to 4.00 |" in text
    assert "| DBOS queues | 5.00 | 9.00 | 1 + 20 + 3 |" in text
    assert "| 99,000 jobs | 700 | 300 + 200 + 100 |  |" in text
    assert "did not alternate" in text
    jobs["backlog"]["rounds_without"] = rounds(1000)
    _, alternating = rendered({"jobs": jobs}, tmp_path)
    assert "| 99,000 jobs | 700 | 300 + 200 + 100 | 0.70 |" in alternating
    jobs["backlog"]["drains"] = rounds(1200)
    _, drained = rendered({"jobs": jobs}, tmp_path)
    assert "| draining, no new jobs | 1,200 | 300 + 200 + 100 | 1.20 |" in drained
    assert all(figure in text for figure in ("by 120 MB", "by 150 MB", "4.00 (3.00 to 6.00) s"))
    jobs["systems"]["dbos"]["latency"] = latency | {"p50_ms": 4}
    assert "- **An earlier start of a job:** DBOS queues." in rendered({"jobs": jobs}, tmp_path)[0]
    assert "**jobs** has not been measured." in rendered({}, tmp_path)[0]
