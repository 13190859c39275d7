"""What does OpenTelemetry tracing cost?

    python -m bench.operations.tracing [--commands N] [--rounds N]

It compares durable commands on SQLite with tracing at 1 % sampling against the same commands without it. Each line has
the ratio of the rates, and that of the CPU time, which also holds on a busy machine.
"""

import asyncio
import gc
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import click
import psutil
lazy from opentelemetry.sdk.trace import TracerProvider
lazy from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
lazy from opentelemetry.sdk.trace.sampling import ParentBasedTraceIdRatio

import actorkit
from actorkit import ActorSystem
from bench.measure import result, scratch
from bench.pools import Counter
lazy from actorkit import otel

CALLERS = 1_000
COMMANDS = 10_000
ROUNDS = 11
TARGET = 0.97
QUESTIONS = {
    "request": "one command in each request span, 1 % sampled, against the same spans without actorkit.otel",
    "root": "commands outside of a trace with root_ratio=0.01, against no tracing",
}

Sample = tuple[float, float]
"""Commands a second, and microseconds of CPU time for each."""


def _cpu_s() -> float:
    children = [child.cpu_times() for child in psutil.Process().children(recursive=True)]
    return time.process_time() + sum(each.user + each.system for each in children)


async def _sample(system: ActorSystem, call: Callable[[Any], Awaitable[object]], commands: int) -> Sample:
    each = max(commands // CALLERS, 1)

    async def caller(counter: Any) -> None:
        for _ in range(each):
            await call(counter)

    counters = [system.get(Counter, f"c-{number}") for number in range(CALLERS)]
    gc.collect()
    begin_s, cpu_s = time.perf_counter(), _cpu_s()
    await asyncio.gather(*map(caller, counters))
    return each * CALLERS / (time.perf_counter() - begin_s), (_cpu_s() - cpu_s) / each / CALLERS * 1e6


def _compared(question: str, rounds: int, ours: Callable[[], Sample], baseline: Callable[[], Sample]) -> dict[str, Any]:
    """The sides take turns at going first. The first round is not counted."""
    pairs = [(ours(), baseline()) if n % 2 else (baseline(), ours())[::-1] for n in range(rounds + 1)][1:]
    values, floors = ([pair[side][0] for pair in pairs] for side in (0, 1))
    cpu_us = [round(statistics.median(pair[side][1] for pair in pairs), 2) for side in (0, 1)]
    cpu_ratio = round(statistics.median(one[1] / other[1] for one, other in pairs), 3)
    return result(question, "1/s", values, floors, target=TARGET, cpu_us=cpu_us, cpu_ratio=cpu_ratio)


def _calls() -> Callable[[str], Callable[[Any], Awaitable[object]]]:
    class Discarding(SpanExporter):
        def export(self, spans: object) -> SpanExportResult:
            return SpanExportResult.SUCCESS

    sampling, keeping = TracerProvider(ParentBasedTraceIdRatio(0.01)), TracerProvider()
    for provider in (sampling, keeping):
        provider.add_span_processor(BatchSpanProcessor(Discarding()))
    tracer = sampling.get_tracer("bench")

    async def in_a_request(counter: Any) -> None:
        with tracer.start_as_current_span("request"):
            await counter.reserve(1)

    def call_of(kind: str) -> Callable[[Any], Awaitable[object]]:
        otel.uninstrument()
        if kind == "traced request":
            otel.instrument(sampling)
        elif kind == "traced root":
            otel.instrument(keeping, root_ratio=0.01)
        return in_a_request if kind.endswith("request") else lambda counter: counter.reserve(1)

    return call_of


def run(commands: int = COMMANDS, rounds: int = ROUNDS) -> list[dict[str, Any]]:
    """Takes the samples in a child process, which keeps one system running."""
    with scratch() as directory:
        command = [sys.executable, "-m", "bench.operations.tracing", f"--serve={directory}", f"--commands={commands}"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

            def sample(kind: str) -> Sample:
                assert process.stdin is not None
                assert process.stdout is not None
                print(kind, file=process.stdin, flush=True)
                rate, cpu_us = json.loads(process.stdout.readline())
                return rate, cpu_us

            return [
                _compared(text, rounds, partial(sample, f"traced {kind}"), partial(sample, kind))
                for kind, text in QUESTIONS.items()
            ]


def _serve(directory: str, commands: int) -> None:
    """Takes one sample for each line of the standard input, which names the kind of call."""

    async def serve() -> None:
        calls = await asyncio.to_thread(_calls)
        async with ActorSystem(f"sqlite:///{directory}/tracing.db") as system:
            while kind := (await asyncio.to_thread(sys.stdin.readline)).strip():
                print(json.dumps(await _sample(system, calls(kind), commands)), flush=True)

    actorkit.logs.configure(level="WARNING")
    actorkit.run(serve())


@click.command()
@click.option("--commands", default=COMMANDS, show_default=True, help="Commands in each sample.")
@click.option("--rounds", default=ROUNDS, show_default=True, help="Samples of each side.")
@click.option("--serve", hidden=True)
def main(commands: int, rounds: int, serve: str | None) -> None:
    """Measure the cost of OpenTelemetry tracing."""
    if serve is not None:
        _serve(serve, commands)
        return
    for line in run(commands, rounds):
        print(json.dumps({name: value for name, value in line.items() if name not in ("values", "floors")}))


if __name__ == "__main__":
    main()
