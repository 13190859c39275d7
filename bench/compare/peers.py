"""The peers: how each is installed and started. ``docs/benchmarks.md`` says how their setups differ."""

from collections.abc import Callable
from dataclasses import dataclass
from os import pathsep
from pathlib import Path

from bench.compare.environments import (
    actorkit_requirements,
    pekko_class_path,
    python_with,
)

UVLOOP = "uvloop==0.24.0"
REQUIREMENTS = {
    "actorkit": actorkit_requirements(),
    "ray": ["ray==2.61.0", *actorkit_requirements()],
    "dbos": ["dbos==3.9.0", UVLOOP],
}
"""By environment. ``requirements.lock`` pins what has no version here."""
RAY_PYTHON = "3.14"
"""Ray has no build for 3.15 yet. Only Ray's side of the report runs on this version."""
JVM_OPTIONS = ("-XX:+UseParallelGC", "-XX:+UseCompactObjectHeaders", "-Xms4g")


def interpreter(environment: str) -> Path:
    if environment == "ray":
        return python_with(environment, REQUIREMENTS[environment], RAY_PYTHON)
    return python_with(environment, REQUIREMENTS[environment])


def _python(environment: str, module: str) -> Callable[[], list[str | Path]]:
    return lambda: [interpreter(environment), "-m", f"bench.compare.programs.{module}"]


def _pekko(setup: str) -> Callable[[], list[str | Path]]:
    properties = f"-Dsetup={setup}", f"-Doptions={' '.join(JVM_OPTIONS)}"
    return lambda: ["java", *JVM_OPTIONS, *properties, "-cp", pathsep.join(pekko_class_path()), "Harness"]


@dataclass(frozen=True)
class Peer:
    name: str
    """For the command line and the results file."""
    title: str
    group: str
    """``commands`` or ``workflows``. The first peer of a group is actorkit, the baseline of the others."""
    command: Callable[[], list[str | Path]]
    """Installs the peer if necessary, and returns the command that starts its program."""

    @property
    def has_keys(self) -> bool:
        """Whether every call has an idempotency key. A run needs none, because it has an id."""
        return self.group == "commands"

    @property
    def is_ours(self) -> bool:
        return self.name == baseline_of(self).name


PEERS = (
    Peer("actorkit", "actorkit", "commands", _python("actorkit", "actorkit_commands")),
    Peer("pekko", "Pekko", "commands", _pekko("persist")),
    Peer("one-statement", "one SQL statement", "commands", _python("actorkit", "one_statement")),
    Peer("actorkit-workflows", "actorkit workflows", "workflows", _python("actorkit", "actorkit_workflows")),
    Peer("dbos", "DBOS", "workflows", _python("dbos", "dbos_workflows")),
)
BY_NAME = {peer.name: peer for peer in PEERS}
PEKKO_ASYNC = Peer("pekko", "Pekko with persistAsync", "commands", _pekko("persistAsync"))


def setups_of(peer: Peer) -> dict[str, Peer]:
    """The peer's programs, by the name of their rounds. Each load counts the fastest as the peer's ``own``."""
    if peer.name == PEKKO_ASYNC.name:
        return {"persist": peer, "persistAsync": PEKKO_ASYNC}
    return {"own": peer}


def baseline_of(peer: Peer) -> Peer:
    return next(each for each in PEERS if each.group == peer.group)
