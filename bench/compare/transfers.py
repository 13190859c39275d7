"""Measures transfers between accounts on one PostgreSQL server: as transactions, as sagas and with row locks."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from bench.compare.peers import interpreter
from bench.compare.plans import CHECKPOINT_TIMEOUT, ROUND_S
from bench.compare.processes import PeerFailed, Postgres, RunningProgram
from bench.compare.programs.bank import ACCOUNTS, ALL, OPENING_CENTS

FEE_BY_LOAD = {"uniform": 0, "fee": 1}


@dataclass(frozen=True)
class Way:
    """One way to make a transfer."""

    name: str
    title: str
    module: str
    callers: tuple[int, ...]
    """The numbers of concurrent callers to try."""


WAYS = (
    Way("transactions", "actorkit transactions", "actorkit_transactions", (128, 256, 512)),
    Way("sagas", "actorkit sagas", "actorkit_sagas", (128, 256, 512)),
    Way("row-locks", "one SQL function", "row_lock_transfers", (4, 12, 32)),
)


@dataclass(frozen=True)
class Plan:
    """The sizes and durations of the measurement."""

    accounts: int = len(ACCOUNTS)
    warm_up_s: float = 14.0
    """After each start of the processes. Nearly all accounts load their key filters in this time."""
    trial_s: float = 2.0
    rounds: int = 3
    round_s: float = ROUND_S
    """The whole measurement lasts long enough for several passes of autovacuum and many checkpoints."""


QUICK = Plan(warm_up_s=0.3, trial_s=0.1, rounds=1, round_s=1.0)


class _Side:
    """The program of one way, on a database of its own."""

    def __init__(self, way: Way, postgres: Postgres, directory: Path) -> None:
        self.way = way
        self._postgres = postgres
        self._directory = directory
        self._database = postgres.new_database()
        self._expected = Counter(dict.fromkeys(ALL, OPENING_CENTS))

    @contextmanager
    def running(self) -> Iterator[None]:
        """Runs the program, and kills it afterwards."""
        command = [interpreter("actorkit"), "-m", f"bench.compare.programs.{self.way.module}"]
        with RunningProgram(command, self._database, self._directory) as self.program:
            yield
            self._expected.update(self.program.ask("moved"))

    def check_balances(self) -> None:
        """Fails unless every balance is exactly what the acknowledged transfers of all earlier processes give."""
        found = self.program.ask("balances")
        if wrong := [name for name in ALL if found[name] != self._expected[name]]:
            raise PeerFailed(f"{len(wrong):,} balances of {self.way.title} are wrong, such as that of {wrong[0]}")

    def peak(self, fee: int, callers: int, seconds: float) -> dict[str, float]:
        server_cpu_s = self._postgres.cpu_s()
        answer = self.program.ask("peak", fee, callers, int(seconds * 1000))
        server_cpu_s = self._postgres.cpu_s() - server_cpu_s
        transfers = answer["transfers"]
        return {
            "per_second": round(transfers / answer["seconds"], 1),
            "program_cpu_us": round(answer["cpu_s"] / transfers * 1e6, 1),
            "server_cpu_us": round(server_cpu_s / transfers * 1e6, 1),
            "mean_ms": round(answer["waited_s"] / transfers * 1e3, 2),
        }


@contextmanager
def _all_running(sides: list[_Side]) -> Iterator[None]:
    with ExitStack() as stack:
        for side in sides:
            stack.enter_context(side.running())
        for side in sides:
            side.program.ask("join", 1)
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
    plan = QUICK if quick else Plan()
    with Postgres(directory / "postgres", checkpoint_timeout=CHECKPOINT_TIMEOUT) as postgres:
        sides = [_Side(way, postgres, directory) for way in WAYS]
        versions = {}
        with _all_running(sides):
            for side in sides:
                versions |= side.program.description()["versions"]
                side.program.ask("open_accounts")
        with _all_running(sides):
            for side in sides:
                side.check_balances()  # This also activates every account.
                if not side.program.ask("misbehave"):
                    raise PeerFailed(f"{side.way.title} did not reject an overdraft")
                side.peak(0, side.way.callers[1], plan.warm_up_s)
            loads = {load: _measure_load(sides, fee, plan) for load, fee in FEE_BY_LOAD.items()}
        with _all_running(sides):
            for side in sides:
                side.check_balances()
        return {"versions": versions, "plan": asdict(plan), "postgres": postgres.settings(), "loads": loads}
