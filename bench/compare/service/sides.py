"""The sides of the comparison: which deployment answers, how the callers use it, and the settings that a peer tries."""

from dataclasses import dataclass

BATCH = 16
PROCESSES = (1, 2)
CONNECTIONS = (2, 6, 16, 32, 64)
"""The database connections that a peer's processes share."""

_STATEMENT_SETTINGS = tuple(
    {"processes": processes, "connections": connections} for processes in PROCESSES for connections in CONNECTIONS
)
_GROUP_COMMIT_SETTINGS = tuple(
    {"processes": processes, "connections": connections, "writers": writers}
    for processes in PROCESSES
    for connections in (16, 64)
    for writers in (1, 2)
)


@dataclass(frozen=True)
class Side:
    title: str
    deployment: str
    candidates: tuple[dict[str, int], ...] = ()
    """The settings that a peer tries. Without trials it takes the last."""
    follows_hints: bool = False
    batch: int = 1
    """The reservations in one request."""

    @property
    def is_compiled(self) -> bool:
        return self.deployment == "compiled"

    def runs(self, load: str) -> bool:
        """Reads have no batch route."""
        return self.batch == 1 or load != "reads"


SIDES = {
    "sql": Side("SQL, one statement each", "sql", _STATEMENT_SETTINGS),
    "grouped": Side("SQL with group commit", "grouped", _GROUP_COMMIT_SETTINGS),
    "one": Side("actorkit, one node", "one"),
    "compiled": Side("actorkit, one node, compiled", "compiled"),
    "three": Side("actorkit, three nodes", "three"),
    "three-hinted": Side("actorkit, three nodes, with the owner hint", "three", follows_hints=True),
    "grouped-batches": Side(
        f"SQL with group commit, batches of {BATCH}", "grouped", _GROUP_COMMIT_SETTINGS, batch=BATCH
    ),
    "one-batches": Side(f"actorkit, one node, batches of {BATCH}", "one", batch=BATCH),
}
