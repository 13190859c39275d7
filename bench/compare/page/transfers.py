"""The details of the transfers."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from bench.compare.figures import (
    Result,
    number,
    transfer_pairs,
)
from bench.compare.page.cells import (
    ratio_extent,
    ratio_spread,
    spread,
    table,
    versions_of,
)
from bench.compare.transfers import WAYS, Way


def transfers_details(result: Result) -> Iterator[str]:
    yield "## Transfers"
    yield (
        "A transfer moves money between two of {accounts:,} accounts, which are chosen uniformly. It has a random "
        "idempotency key, and is rejected if the payer has too little. In the second load, every transfer also pays a "
        "fee to one account. Each program runs as one process and as two, and all share the machine with PostgreSQL. "
        "Two processes of actorkit form a cluster, so about half of their calls cross processes.\n\n"
        "After a warm-up of {warm_up_s:g} s, each program tries three numbers of concurrent callers and keeps the "
        "fastest. The programs then alternate for {rounds} rounds of {round_s:g} s. Finally they are killed, and a new "
        "process checks that every balance is exactly what the acknowledged transfers give. PostgreSQL starts a "
        "checkpoint every {checkpoint_timeout}."
    ).format(**result["plan"], checkpoint_timeout=result["postgres"].get("checkpoint_timeout", "5min"))

    def cells(case: Result, way: Way) -> Iterator[str]:
        own = case["ways"][way.name]
        rates, waits_ms, program_us, server_us = (
            [each[name] for each in own["rounds"]]
            for name in ("per_second", "mean_ms", "program_cpu_us", "server_cpu_us")
        )
        yield from (way.title, str(case["processes"]), spread(rates))
        if way is WAYS[0]:
            yield ""
        elif case["processes"] == 1:
            yield ratio_extent(transfer_pairs(case, way.name))
        else:
            yield ratio_spread(transfer_pairs(case, way.name))
        yield from (f"{own['callers']:,}", number(median(waits_ms)))
        yield f"{number(median(program_us))} + {number(median(server_us))}"

    head = ["processes", "transfers/s", "transactions ÷ this", "callers", "mean latency, ms"]
    for load, title in (("uniform", "uniform accounts"), ("fee", "with one fee account")):
        rows = (list(cells(case, way)) for case in result["cases"] if case["load"] == load for way in WAYS)
        yield table([title, *head, "CPU µs per transfer, program + server"], rows)
    yield versions_of(result["versions"])
