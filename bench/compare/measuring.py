"""Measures one peer on a new database: peak throughput, latency, recovery from ``kill -9``, and what it has stored."""

from __future__ import annotations

import gc
import math
import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from bench.compare.driver import Driver
from bench.compare.links import HttpLink, LineLink
from bench.compare.peers import Peer, baseline_of
from bench.compare.processes import PeerFailed, Postgres, RunningProgram, temporal_server
from bench.compare.programs.harness import STOCK
from bench.compare.schedule import ENTITIES, REJECTED, ClosedLoop, OpenLoop, missing


@dataclass(frozen=True)
class Plan:
    """The sizes and durations of a peer's measurement."""

    entities: int = ENTITIES
    """0 for workflows, where every call starts a new run."""
    in_flight: int = 1_000
    light_rate: int = 200
    warm_up_s: float = 1.5
    keys_warm_up_s: float = 20.0
    """How long actorkit's contended entity collects idempotency keys before it is measured."""
    rounds: int = 3
    round_s: float = 1.0
    capacity_s: float = 2.0
    load_s: float = 3.0
    kills: int = 3
    timeout_s: float = 20.0
    outage_max_s: float = 45.0
    backlog_max: int = 50_000


def plan_for(peer: Peer, *, quick: bool) -> Plan:
    plan = Plan()
    if peer.group == "http":
        plan = replace(plan, in_flight=128, round_s=1.5)
    if peer.group == "workflows":
        plan = replace(plan, entities=0, in_flight=100, light_rate=5, round_s=1.5, load_s=5.0)
    if peer.name == "temporal":
        plan = replace(plan, in_flight=20)  # More runs at once overload the development server, and slow it down.
    if peer.name == "pekko":
        plan = replace(plan, warm_up_s=24.0, rounds=7, round_s=1.5)  # The JIT compiler needs the long warm-up.
    if quick:
        plan = replace(plan, warm_up_s=0.3, rounds=1, round_s=0.3, capacity_s=0.5, load_s=0.5, kills=1)
        plan = replace(plan, keys_warm_up_s=0.1)
    return plan


class _Subject:
    """A running program and its driver."""

    def __init__(self, peer: Peer, plan: Plan, program: RunningProgram, driver: Driver) -> None:
        self._peer, self._plan, self._program, self._driver = peer, plan, program, driver

    def warm_up(self) -> None:
        self.peak(self._plan.entities, self._plan.warm_up_s)

    def check_rejection(self) -> None:
        if self._driver.status_of(STOCK + 1, self._plan.timeout_s) != REJECTED:
            raise PeerFailed("the program did not reject a command for more units than the stock has")

    def peak(self, entities: int, seconds: float) -> float:
        """Calls per second from inside the program; over HTTP, from the driver."""
        if self._peer.group == "http":
            return self.capacity(seconds)
        answer = self._program.ask("peak", self._driver.next_id, entities, self._plan.in_flight, int(seconds * 1000))
        replies = sum(answer["acknowledged"].values())
        self._driver.acknowledged.update({int(key): count for key, count in answer["acknowledged"].items()})
        self._driver.next_id += replies
        return round(replies / answer["seconds"], 1)

    def capacity(self, seconds: float) -> float:
        """Requests per second from the driver, in a closed loop."""
        schedule = ClosedLoop(self._plan.in_flight, seconds, timeout_s=self._plan.timeout_s)
        self._driver.play(schedule)
        if not schedule.succeeded:
            raise PeerFailed("no request succeeded")
        return round(schedule.per_second(), 1)

    def latency(self, rate: float) -> dict[str, Any]:
        plan = self._plan
        schedule = OpenLoop(rate, plan.load_s, timeout_s=plan.timeout_s, backlog_max=plan.backlog_max)
        begin_s, begin_cpu_s = time.perf_counter(), time.process_time()
        gc.disable()  # A collection in the driver would count as the peer's latency.
        try:
            self._driver.play(schedule)
        finally:
            gc.enable()
        share = (time.process_time() - begin_cpu_s) / (time.perf_counter() - begin_s)
        return {**schedule.summary(), "driver_cpu": round(share, 3)}

    def outage(self) -> dict[str, Any]:
        """Kills the program under light load, and continues until shortly after it has resumed."""
        plan, victim = self._plan, self._program.ask("victim")
        schedule = OpenLoop(
            plan.light_rate, plan.outage_max_s, timeout_s=plan.outage_max_s, backlog_max=plan.backlog_max
        )
        killed_s = resumed_s = None

        def each_turn(now_s: float) -> bool:
            nonlocal killed_s, resumed_s
            if killed_s is None and now_s >= 0.25:
                killed_s = now_s
                if victim is None:
                    self._program.restart()
                else:
                    os.kill(victim, signal.SIGKILL)
            elif killed_s is not None and resumed_s is None and schedule.last_success / schedule.rate > killed_s:
                resumed_s = schedule.resumed_after_s(killed_s)
                schedule.end_at(now_s + 0.25)
            return True

        self._driver.play(schedule, each_turn)
        summary = schedule.summary()
        return {
            "resumed_s": resumed_s and round(resumed_s, 3),
            "longest_wait_s": round(max(filter(math.isfinite, schedule.latencies_s), default=0), 3),
            "failed": summary["errors"] + summary["timeouts"] + summary["dropped"],
        }

    def verify(self) -> int:
        """Kills the program at full load, and checks from a new process that every acknowledged request is stored."""
        before = self._driver.acknowledged.total()
        schedule = ClosedLoop(self._plan.in_flight, self._plan.timeout_s, timeout_s=0)
        self._driver.play(schedule, lambda now_s: now_s < 0.3 or self._driver.acknowledged.total() == before)
        self._program.restart()
        stored = {int(key): count for key, count in self._program.ask("stored").items()}
        if lost := missing(self._driver.acknowledged, stored):
            raise PeerFailed(f"{lost:,} acknowledged requests of {self._peer.title} are not stored")
        return self._driver.acknowledged.total()


@contextmanager
def _running(peer: Peer, plan: Plan, database: str, directory: Path) -> Iterator[tuple[_Subject, dict[str, Any]]]:
    with RunningProgram(peer.command(), database, directory) as program:
        link = HttpLink(program.port, plan.in_flight) if peer.group == "http" else LineLink(program.port)
        with closing(link):
            description = program.description()
            subject = _Subject(peer, plan, program, Driver(link, new_keys=not plan.entities))
            if plan.entities:
                subject.check_rejection()
            yield subject, description


def _peaks(subjects: dict[str, _Subject], entities: int, plan: Plan) -> dict[str, list[float]]:
    """Interleaves the subjects, so that a drift in the machine's speed affects both."""
    rates: dict[str, list[float]] = {name: [] for name in subjects}
    for _ in range(plan.rounds):
        for name, subject in subjects.items():
            rates[name].append(subject.peak(entities, plan.round_s))
    return rates


def measure(peer: Peer, directory: Path, *, quick: bool) -> dict[str, Any]:
    """The peer's entry in the results file. Its databases and logs go into ``directory``."""
    plan, baseline = plan_for(peer, quick=quick), baseline_of(peer)
    with ExitStack() as stack:
        postgres = stack.enter_context(Postgres(directory / "postgres"))
        database, server = postgres.new_database(), {}
        if peer.name == "temporal":
            database, server = stack.enter_context(temporal_server(directory))
        subject, description = stack.enter_context(_running(peer, plan, database, directory))
        result: dict[str, Any] = {name: {**values, **server.get(name, {})} for name, values in description.items()}
        result |= {"plan": asdict(plan), "postgres": postgres.settings()}

        # The kills come first: later, the faster peers would have more events to recover.
        subject.capacity(0.1)
        result["outages"] = [subject.outage() for _ in range(plan.kills)]

        with ExitStack() as pair:
            subjects = {"own": subject}
            if peer is not baseline:
                running = _running(baseline, plan_for(baseline, quick=quick), postgres.new_database(), directory)
                subjects["baseline"] = pair.enter_context(running)[0]
            for each in subjects.values():
                each.warm_up()
            result["peak"] = {"many": _peaks(subjects, plan.entities, plan)}
            if peer.group == "commands":
                subjects.get("baseline", subject).peak(1, plan.keys_warm_up_s)
                for each in subjects.values():
                    each.peak(1, plan.warm_up_s / 6)
                result["peak"]["one"] = _peaks(subjects, 1, plan)
            if peer is not baseline:
                subjects["baseline"].verify()

        subject.capacity(plan.warm_up_s / 4)
        capacity = subject.capacity(plan.capacity_s)
        rates = {"light": plan.light_rate, "half": capacity / 2, "full": capacity}
        result["latency"] = {name: subject.latency(rate) for name, rate in rates.items()}
        result["verified"] = subject.verify()
    return result
