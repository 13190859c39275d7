"""The operations whose cost on PostgreSQL is measured, and the CPU time of a server."""

from collections.abc import Awaitable, Callable
from random import Random

import psutil

from actorkit import ActorSystem
from bench.pools import Counter
from tests.support.postgres import PostgresServer

ENTITIES = 1_000
IN_FLIGHT = 1_000

_random = Random(1)

Operation = Callable[[ActorSystem, int], Awaitable[object]]


def _two_ids(number: int) -> tuple[str, str]:
    """Two different entities. The pairs change from round to round."""
    return f"e{number % ENTITIES}", f"e{(number + 1 + number // ENTITIES * 37 % (ENTITIES - 1)) % ENTITIES}"


def _command(system: ActorSystem, number: int) -> Awaitable[object]:
    return system.get(Counter, _two_ids(number)[0]).reserve(1)


def _message(system: ActorSystem, number: int) -> Awaitable[object]:
    payer, payee = _two_ids(number)
    return system.get(Counter, payer).pass_on(1, payee)


def _transaction(system: ActorSystem, number: int) -> Awaitable[object]:
    # Neighbouring numbers would share an entity, and wait for each other in one long chain.
    payer, payee = (system.get(Counter, f"e{each}") for each in _random.sample(range(ENTITIES), 2))
    return system.atomically(payer.reserve(1), payee.reserve(1), deadline_s=60)


WORKLOADS: dict[str, Operation] = {
    "command": _command,
    "transfer by message": _message,
    "transfer as a transaction": _transaction,
}


def server_cpu_s(server: PostgresServer) -> float:
    postmaster = psutil.Process(int((server.data / "postmaster.pid").read_text().split()[0]))
    while True:
        try:
            living = sum(sum(child.cpu_times()[:2]) for child in postmaster.children())
        except psutil.NoSuchProcess:
            continue
        # The postmaster's four times include those of the children that have ended.
        return living + sum(postmaster.cpu_times()[:4])
