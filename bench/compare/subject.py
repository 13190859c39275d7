"""A running program under measurement: its throughput, its recovery from ``kill -9``, and what it has stored."""

import math
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from bench.compare.driver import Driver
from bench.compare.links import LineLink
from bench.compare.peers import Peer
from bench.compare.plans import Load, Plan
from bench.compare.processes import PeerFailed, RunningProgram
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

    def warm_up(self, load: Load) -> int:
        """Runs the load for the plan's time and number of calls. Returns the calls that it made."""
        plan, before = self._plan, self.acknowledged
        until_s = time.monotonic() + plan.warm_up_max_s
        self.peak(load, plan.warm_up_s)
        while self.acknowledged - before < plan.warm_up_calls and time.monotonic() < until_s:
            self.peak(load, WARM_UP_STEP_S)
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
        if not self._peer.has_keys:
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
        """Calls per second from inside the program."""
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

    def outage(self) -> dict[str, Any]:
        """Kills the program under light load, and continues until shortly after it has resumed."""
        plan = self._plan
        schedule = OpenLoop(
            plan.light_rate, plan.outage_max_s, timeout_s=plan.outage_max_s, backlog_max=plan.backlog_max
        )
        killed_s = resumed_s = None

        def each_turn(now_s: float) -> bool:
            nonlocal killed_s, resumed_s
            if killed_s is None and now_s >= 0.25:
                killed_s = now_s
                self._program.restart()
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
        link = LineLink(program.port)
        with closing(link):
            yield Subject(peer, plan, program, Driver(link, new_keys=not plan.entities))


class Rounds:
    """Interleaves subjects, so that checkpoints and a drift in the machine's speed affect them all."""

    def __init__(self, subjects: dict[str, Subject], plan: Plan) -> None:
        self._subjects = subjects
        self._plan = plan
        self.rates: dict[str, dict[str, list[float]]] = {}
        """The calls per second in each round, by load and subject."""

    def play(self, shape: str, load: Load) -> None:
        for subject in self._subjects.values():
            subject.lead_in(load)
        rates: dict[str, list[float]] = {name: [] for name in self._subjects}
        for _ in range(self._plan.rounds):
            for name, subject in self._subjects.items():
                rates[name].append(subject.peak(load, self._plan.round_s))
        self.rates[shape] = rates
        for name, own in rates.items():
            print(f"    {shape}, {name}: {median(own):,.0f}/s", flush=True)
