"""The details of the job queues."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from bench.compare.figures import (
    Result,
    backlog_pairs,
    job_pairs,
    number,
)
from bench.compare.job_systems import ISOLATED, SHARED, SYSTEMS, JobSystem
from bench.compare.page.cells import (
    ratio_extent,
    ratio_spread,
    spread,
    table,
    versions_of,
)

JOB_PROCESSES = "producer", "workers", "server"
JOB_RATE = "jobs/s", "CPU µs per job, producer + workers + server"


def _job_cpu(rounds: list[Result]) -> str:
    cpu_us = (median(each[f"{name}_cpu_us"] for each in rounds) for name in JOB_PROCESSES)
    return " + ".join(map(number, cpu_us))


def _job_rate(rounds: list[Result]) -> list[str]:
    return [spread([each["per_second"] for each in rounds]), _job_cpu(rounds)]


def jobs_details(result: Result) -> Iterator[str]:
    systems = result["systems"]
    yield "## Jobs"
    yield (
        "A producer process enqueues jobs, one per call, and worker processes run them. A job only reports its start "
        "to the producer through a pipe, and the producer then enqueues another. So a fixed number of jobs (`callers`) "
        "is under way, and no caller polls for its result. A round lasts from the first call until the last job is "
        "stored as finished.\n\n"
        "Each system tries a few settings for {trial_s:g} s each, and keeps the fastest. The systems then alternate "
        "for {rounds} rounds of {round_s:g} s on one PostgreSQL server. A peer's workers are frozen during the rounds "
        "of the others. Finally, every job must have started exactly once and be stored as succeeded."
    ).format(**result["plan"])

    def cells(system: JobSystem) -> Iterator[str]:
        yield from (system.title, *_job_rate(systems[system.name]["rounds"]))
        for ours in (ISOLATED, SHARED):
            yield ratio_extent(job_pairs(result, ours.name, system.name)) if system.is_peer else ""
        yield f"{systems[system.name]['verified']:,}"

    head = ["", *JOB_RATE, "a process per slot ÷ this", "slots in one process ÷ this", "jobs checked"]
    yield table(head, (list(cells(system)) for system in SYSTEMS))
    yield from _job_latency(result)
    yield from _job_backlog(result)
    yield "### A killed worker"
    yield (
        f"An actorkit worker is killed with its slot process while it runs a step, and a second worker stands by. The "
        f"step starts again after {spread(result['reruns_s'])} s. The pool has been up for at least "
        f"{result['plan']['pool_age_s']:g} s. The peers are not measured."
    )
    yield versions_of({name: value for own in systems.values() for name, value in own["versions"].items()})


def _job_latency(result: Result) -> Iterator[str]:
    yield "### Time to start"
    yield (
        "This is the time from the producer's call to the job's first line, for {latency_jobs:,} jobs on an idle pool. "
        "Each system runs alone, with settings that favour latency."
    ).format(**result["plan"])

    def cells(system: JobSystem) -> list[str]:
        own = result["systems"][system.name]["latency"]
        idle = " + ".join(f"{own['idle_percent'][name]:.0f}" for name in JOB_PROCESSES)
        return [system.title, number(own["p50_ms"]), number(own["p99_ms"]), idle]

    head = ["", "median, ms", "99th percentile, ms", "% of a core without jobs, producer + workers + server"]
    yield table(head, map(cells, SYSTEMS))


def _job_backlog(result: Result) -> Iterator[str]:
    own = result["backlog"]
    filled_mb, loaded_mb = (number(own[name] - own["before_mb"]) for name in ("filled_mb", "loaded_mb"))
    yield "### A backlog"
    yield (
        f"A new actorkit node enqueues {result['plan']['backlog']:,} jobs while its pool has no worker. Its resident "
        f"memory grows by {filled_mb} MB, from {number(own['before_mb'])} MB. A worker with its slots in one process "
        f"then joins, and each start again lets the node enqueue one job. These rounds do not drain the queue, so they "
        f"count starts or new jobs, whichever are fewer. After them, the node has grown by {loaded_mb} MB in total. "
        f"The peers are not measured."
    )
    rows = []
    if pairs := backlog_pairs(own):
        yield (
            "The rounds alternate with those of a second node, which has no backlog. Each round of both has a new "
            "worker, because a worker that stayed would drain the backlog."
        )
        rows.append(["none", "", _job_cpu(own["rounds_without"]), ""])
    else:
        yield "These rounds did not alternate with rounds without a backlog, so they have no ratio."
    depth = f"{min(each['waiting'] for each in own['rounds']):,} jobs"
    rows.append([depth, *_job_rate(own["rounds"]), ratio_spread(pairs)])
    if drains := own.get("drains"):
        yield (
            f"After each round, the worker drains the backlog for {result['plan']['drain_s']:g} s, with no new jobs. "
            "That row counts starts. Unlike the other rows, it leaves out the cost of enqueuing."
        )
        rows.append(["draining, no new jobs", *_job_rate(drains), ratio_spread(backlog_pairs(own, "drains"))])
    yield table(["backlog", *JOB_RATE, "÷ none"], rows)
