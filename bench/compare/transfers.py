"""Measures transfers between accounts on one PostgreSQL server: as transactions, as sagas and with row locks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from bench.compare.peers import interpreter
from bench.compare.plans import CHECKPOINT_TIMEOUT, ROUND_S
from bench.compare.processes import PeerFailed, Postgres, RunningProgram
from bench.compare.programs.bank import ACCOUNTS, ALL, OPENING_CENTS

FEE_BY_LOAD = {"uniform": 0, "fee": 1}
PROCESSES = (1, 2)


@dataclass(frozen=True)
class Way:
    """One way to make a transfer."""

    name: str
    title: str
    module: str
    callers: tuple[int, ...]
    """The numbers of concurrent callers to try, over all processes."""
    setup: str


WAYS = (
    Way(
        "transactions",
        "actorkit transactions",
        "actorkit_transactions",
        (128, 256, 512),
        "One entity per account, and the default settings. The program does not say which account is busy. Each "
        "account stores an event with the key. The processes restart after every account has got its first key.",
    ),
    Way(
        "sagas",
        "actorkit sagas",
        "actorkit_sagas",
        (128, 256, 512),
        "The same entities. A transfer is a workflow with one step per account, and the key is the run's id. Other "
        "callers can see half of a transfer.",
    ),
    Way(
        "row-locks",
        "Row locks in one SQL function",
        "row_lock_transfers",
        (4, 12, 32),
        "asyncpg, with one connection per caller and one round trip per transfer. The function inserts one row with "
        "the key, and updates the balances in a fixed order, the fee account last. It keeps no history per account, "
        "and does not remember rejections.",
    ),
)


@dataclass(frozen=True)
class Plan:
    """The sizes and durations of the measurement."""

    accounts: int = len(ACCOUNTS)
    warm_up_s: float = 14.0
    """After each start of the processes. Nearly all accounts load their key filters in this time."""
    trial_s: float = 2.0
    rounds: int = 5
    round_s: float = ROUND_S
    """The whole measurement lasts long enough for several passes of autovacuum and many checkpoints."""


QUICK = Plan(warm_up_s=0.3, trial_s=0.1, rounds=1, round_s=1.0)


class _Side:
    """The processes of one way, on a database of their own."""

    def __init__(self, way: Way, postgres: Postgres, directory: Path) -> None:
        self.way = way
        self._postgres = postgres
        self._directory = directory
        self._database = postgres.new_database()
        self._programs: list[RunningProgram] = []
        self._expected = Counter(dict.fromkeys(ALL, OPENING_CENTS))

    @contextmanager
    def running(self, processes: int) -> Iterator[None]:
        """Runs the processes, and kills them afterwards."""
        command = [interpreter("actorkit"), "-m", f"bench.compare.programs.{self.way.module}"]
        with ExitStack() as stack:
            self._programs = [
                stack.enter_context(RunningProgram(command, self._database, self._directory)) for _ in range(processes)
            ]
            yield
            for moved in self.ask("moved"):
                self._expected.update(moved)

    def ask(self, *words: object) -> list[Any]:
        """Asks all processes at the same time."""
        with ThreadPoolExecutor(len(self._programs)) as threads:
            return list(threads.map(lambda program: program.ask(*words), self._programs))

    def description(self) -> dict[str, Any]:
        return self._programs[0].description()

    def check_balances(self) -> None:
        """Fails unless every balance is exactly what the acknowledged transfers of all earlier processes give."""
        found = self._programs[0].ask("balances")
        if wrong := [name for name in ALL if found[name] != self._expected[name]]:
            raise PeerFailed(f"{len(wrong):,} balances of {self.way.title} are wrong, such as that of {wrong[0]}")

    def peak(self, fee: int, callers: int, seconds: float) -> dict[str, float]:
        server_cpu_s = self._postgres.cpu_s()
        answers = self.ask("peak", fee, callers // len(self._programs), int(seconds * 1000))
        server_cpu_s = self._postgres.cpu_s() - server_cpu_s
        transfers = sum(each["transfers"] for each in answers)
        return {
            "per_second": round(transfers / max(each["seconds"] for each in answers), 1),
            "program_cpu_us": round(sum(each["cpu_s"] for each in answers) / transfers * 1e6, 1),
            "server_cpu_us": round(server_cpu_s / transfers * 1e6, 1),
            "mean_ms": round(sum(each["waited_s"] for each in answers) / transfers * 1e3, 2),
        }


@contextmanager
def _all_running(sides: list[_Side], processes: int) -> Iterator[None]:
    with ExitStack() as stack:
        for side in sides:
            stack.enter_context(side.running(processes))
        for side in sides:
            side.ask("join", processes)
        yield


def _measure_load(sides: list[_Side], fee: int, plan: Plan) -> dict[str, Any]:
    """Gives each way the number of callers that suits it best, and then interleaves their rounds."""
    results: dict[str, Any] = {}
    for side in sides:
        trials = {callers: side.peak(fee, callers, plan.trial_s)["per_second"] for callers in side.way.callers}
        results[side.way.name] = {"callers": max(trials, key=trials.__getitem__), "rounds": []}
    for _ in range(plan.rounds):
        for side in sides:
            result = results[side.way.name]
            result["rounds"].append(side.peak(fee, result["callers"], plan.round_s))
    return results


def measure_transfers(directory: Path, *, quick: bool) -> dict[str, Any]:
    """The entry in the results file. The databases and logs go into ``directory``."""
    plan, cases = QUICK if quick else Plan(), []
    with Postgres(directory / "postgres", checkpoint_timeout=CHECKPOINT_TIMEOUT) as postgres:
        sides = [_Side(way, postgres, directory) for way in WAYS]
        with _all_running(sides, 1):
            versions = {name: value for side in sides for name, value in side.description()["versions"].items()}
            for side in sides:
                side.ask("open_accounts")
        for processes in PROCESSES:
            with _all_running(sides, processes):
                for side in sides:
                    side.check_balances()  # This also activates every account.
                    if not all(side.ask("misbehave")):
                        raise PeerFailed(f"{side.way.title} did not reject an overdraft")
                    side.peak(0, side.way.callers[1], plan.warm_up_s)
                for load, fee in FEE_BY_LOAD.items():
                    cases.append({"processes": processes, "load": load, "ways": _measure_load(sides, fee, plan)})
        with _all_running(sides, 1):
            for side in sides:
                side.check_balances()
        return {"versions": versions, "plan": asdict(plan), "postgres": postgres.settings(), "cases": cases}
