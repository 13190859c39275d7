"""Measures the peers, each against the actorkit program of its group."""

from collections.abc import Collection
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Any

from bench.compare import machine
from bench.compare.peers import Peer, baseline_of, setups_of
from bench.compare.plans import CHECKPOINT_TIMEOUT, Load, loads_of, plan_for
from bench.compare.processes import Postgres, scratch
from bench.compare.subject import Rounds, Subject, running


def keep_fastest(rates: dict[str, dict[str, list[float]]], setups: Collection[str]) -> dict[str, str]:
    """Copies the rounds of each load's fastest setup to ``own``. Returns that setup's name, by load."""
    fastest = {}
    for load, sides in rates.items():
        medians = {name: median(sides[name]) for name in setups}
        fastest[load] = max(medians, key=medians.__getitem__)
        sides["own"] = sides[fastest[load]]
    return fastest


class Comparison:
    """Consecutive peers of a group share one server and one actorkit process, whose warm-up takes minutes.

    That process idles between its rounds. If it were frozen, it would lose its lease and with it its caches.
    """

    def __init__(self, data: Path, *, quick: bool) -> None:
        self._data, self._quick = data, quick
        self._stack = ExitStack()
        self._group: str | None = None
        self._started: dict[Peer, tuple[Subject, dict[str, Any]]] = {}
        """Each running program, with the results from before its rounds."""

    def close(self) -> None:
        """Stops the shared processes. The next measurement starts new ones."""
        self._group = None
        self._stack.close()

    def measure(self, peer: Peer) -> dict[str, Any]:
        """The peer's entry in the results file."""
        if peer.group != self._group:
            self._open(peer.group)
        plan = plan_for(peer, quick=self._quick)
        result = {"machine": machine.describe(self._directory), "plan": asdict(plan)}
        result["postgres"] = self._postgres.settings()
        setups = setups_of(peer)
        sides = dict(setups)
        if not peer.is_ours:
            sides["baseline"] = baseline_of(peer)
        with ExitStack() as stack:
            new = [side for side in sides.values() if side not in self._started]
            for side in new:
                self._start(side, self._stack if side.is_ours else stack)
            for side in new:
                if side.is_ours:
                    self._warm_up(side)
            if not peer.is_ours:
                for setup in setups.values():
                    self._warm_up(setup)
            subjects = {name: self._started[side][0] for name, side in sides.items()}
            for subject in subjects.values():
                subject.check_deduplication()  # This also activates entities that have been idle for long.
            rounds = Rounds(subjects, plan)
            for shape, load in loads_of(peer, plan).items():
                rounds.play(shape, load)
            result |= self._started[peer][1]
            result["peak"] = rounds.rates
            if len(setups) > 1:
                result["setups"] = {name: self._started[setup][1] for name, setup in setups.items()}
                result["fastest"] = keep_fastest(rounds.rates, setups)
            if not peer.is_ours:
                for name in setups:
                    subjects[name].kill_at_full_load()
            result["verified"] = sum(subject.check_stored() for subject in subjects.values())
        return result

    def _open(self, group: str) -> None:
        self.close()
        self._directory = self._stack.enter_context(scratch(self._data))
        postgres = Postgres(self._directory / "postgres", checkpoint_timeout=CHECKPOINT_TIMEOUT)
        self._postgres, self._group = self._stack.enter_context(postgres), group

    def _start(self, peer: Peer, stack: ExitStack) -> None:
        """Starts the program and measures its recovery. Later, the faster peers would have more events to recover."""
        plan = plan_for(peer, quick=self._quick)
        subject = stack.enter_context(running(peer, plan, self._postgres.new_database(), self._directory))
        result = dict(subject.description)
        if plan.entities:
            subject.check_rejection()
        subject.check_deduplication()
        subject.capacity(0.1)
        result["outages"] = [subject.outage() for _ in range(plan.kills)]
        if peer.is_ours:  # A kill at the end would empty the caches before the next peer.
            subject.kill_at_full_load()
            subject.check_stored()
            subject.capacity(0.1)
        self._started[peer] = subject, result
        stack.callback(self._started.pop, peer)

    def _warm_up(self, peer: Peer) -> None:
        subject, result = self._started[peer]
        load = Load(plan_for(peer, quick=self._quick).entities, keyed=peer.has_keys)
        result["warm_up_calls"] = subject.warm_up(load)
