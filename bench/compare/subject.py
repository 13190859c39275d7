"""A running program under measurement: its throughput, latency, recovery from ``kill -9``, and what it has stored."""

from __future__ import annotations

import gc
import math
import os
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from bench.compare.driver import Driver
from bench.compare.links import HttpLink, LineLink
from bench.compare.peers import Peer
from bench.compare.plans import Load, Plan
from bench.compare.processes import PeerFailed, Postgres, RunningProgram, family_cpu_s
from bench.compare.programs.harness import STOCK
from bench.compare.schedule import REJECTED, ClosedLoop, OpenLoop, missing

WARM_UP_STEP_S = 2.0


class Subject:
    """A running program and its driver."""

    def __init__(self, peer: Peer, plan: Plan, program: RunningProgram, driver: Driver) -> None:
        self._peer, self._plan, self._program, self._driver = peer, plan, program, driver
        self._first_reply: str | None = None
        self.description = program.description()

    @property
    def acknowledged(self) -> int:
        return self._driver.acknowledged.total()

    def cpu_s(self) -> float:
        return family_cpu_s(self._program.pid)

    def warm_up(self, load: Load) -> int:
        """Runs the load for the plan's time and number of calls. Returns the calls that it made."""
        plan, before = self._plan, self.acknowledged
        until_s = time.monotonic() + plan.warm_up_max_s
        self._call_inside(load, plan.warm_up_s)
        while self.acknowledged - before < plan.warm_up_calls and time.monotonic() < until_s:
            self._call_inside(load, WARM_UP_STEP_S)
        return self.acknowledged - before

    def lead_in(self, load: Load) -> None:
        """Lets the program adapt to a new load, for as long as its own plan says."""
        self.peak(load, self._plan.lead_in_s)

    def restart(self) -> None:
        self._program.restart()

    def stored(self) -> dict[int, int]:
        """The stored commands or runs, by key. Asking also activates actorkit's entities."""
        return {int(key): count for key, count in self._program.ask("stored").items()}

    def check_deduplication(self) -> None:
        """Sends the same idempotency key twice. Only the first command of the first check may take effect."""
        if not self._peer.keys:
            return
        expected = self.stored().get(0, 0) + (self._first_reply is None)
        replies = self._program.ask("repeat")
        if self._first_reply is None:
            self._first_reply = replies[0]
            self._driver.acknowledged[0] += 1
        if set(replies) != {self._first_reply} or self.stored().get(0) != expected:
            raise PeerFailed(f"{self._peer.title} did not deduplicate a repeated idempotency key")

    def check_rejection(self) -> None:
        if self._driver.status_of(STOCK + 1, self._plan.timeout_s) != REJECTED:
            raise PeerFailed("the program did not reject a command for more units than the stock has")

    def peak(self, load: Load, seconds: float) -> float:
        """Calls per second from inside the program; over HTTP, from the driver."""
        return self.capacity(seconds) if self._peer.group == "http" else self._call_inside(load, seconds)

    def _call_inside(self, load: Load, seconds: float) -> float:
        callers = load.callers or self._plan.in_flight
        arguments = self._driver.next_id, load.entities, int(load.keyed), callers, int(seconds * 1000)
        answer = self._program.ask("peak", *arguments)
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

    def latency(self, rate: float, seconds: float) -> dict[str, Any]:
        plan = self._plan
        schedule = OpenLoop(rate, seconds, timeout_s=plan.timeout_s, backlog_max=plan.backlog_max)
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

    def kill_at_full_load(self) -> None:
        before = self.acknowledged
        schedule = ClosedLoop(self._plan.in_flight, self._plan.timeout_s, timeout_s=0)
        self._driver.play(schedule, lambda now_s: now_s < 0.3 or self.acknowledged == before)
        self.restart()
        self._driver.disconnect()

    def check_stored(self) -> int:
        """Fails unless every acknowledged request is stored. Returns their number."""
        if lost := missing(self._driver.acknowledged, self.stored()):
            raise PeerFailed(f"{lost:,} acknowledged requests of {self._peer.title} are not stored")
        return self.acknowledged


@contextmanager
def running(peer: Peer, plan: Plan, database: str, directory: Path) -> Iterator[Subject]:
    with RunningProgram(peer.command(), database, directory) as program:
        link = HttpLink(program.port, plan.in_flight) if peer.group == "http" else LineLink(program.port)
        with closing(link):
            if program.description()["settings"].get("compiled", False) != peer.is_compiled:
                raise PeerFailed(f"{peer.title} imported the {'pure' if peer.is_compiled else 'compiled'} actorkit")
            yield Subject(peer, plan, program, Driver(link, new_keys=not plan.entities))


class Rounds:
    """Interleaves subjects, so that checkpoints and a drift in the machine's speed affect them all."""

    def __init__(self, subjects: dict[str, Subject], plan: Plan, postgres: Postgres) -> None:
        self._subjects, self._plan, self._postgres = subjects, plan, postgres
        self.result: dict[str, Any] = {"peak": {}, "cpu_us": {}, "checkpoints": {}}
        """By load. ``peak`` has each subject's rates, and ``cpu_us`` its median cost per call: program, then server."""

    def play(self, shape: str, load: Load) -> None:
        for subject in self._subjects.values():
            subject.lead_in(load)
        checkpoints = self._postgres.checkpoints()
        rounds: dict[str, list[tuple[float, ...]]] = {name: [] for name in self._subjects}
        for _ in range(self._plan.rounds):
            for name, subject in self._subjects.items():
                rounds[name].append(self._round(subject, load))
        self.result["checkpoints"][shape] = self._postgres.checkpoints() - checkpoints
        for name, figures in rounds.items():
            rates, *costs_us = zip(*figures, strict=True)
            self.result["peak"].setdefault(shape, {})[name] = list(rates)
            self.result["cpu_us"].setdefault(shape, {})[name] = [round(median(each), 1) for each in costs_us]
            print(f"    {shape}, {name}: {median(rates):,.0f}/s", flush=True)

    def play_light(self, names: Sequence[str]) -> None:
        """Adds ``light``: the latencies of these subjects in each round at the light load."""
        plan, subjects = self._plan, {name: self._subjects[name] for name in names}
        for subject in subjects.values():
            subject.capacity(2 * plan.lead_in_s)  # Activates the entities that the last loads left idle.
        self._postgres.settle()
        for subject in subjects.values():
            subject.latency(plan.light_rate, plan.lead_in_s)
        self.result["light"] = {name: [] for name in subjects}
        for _ in range(plan.light_rounds):
            for name, subject in subjects.items():
                self.result["light"][name].append(subject.latency(plan.light_rate, plan.light_round_s))

    def _round(self, subject: Subject, load: Load) -> tuple[float, ...]:
        before, program_s, server_s = subject.acknowledged, subject.cpu_s(), self._postgres.cpu_s()
        rate = subject.peak(load, self._plan.round_s)
        millions = (subject.acknowledged - before) / 1e6
        return rate, (subject.cpu_s() - program_s) / millions, (self._postgres.cpu_s() - server_s) / millions
