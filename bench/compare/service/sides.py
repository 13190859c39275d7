"""The sides of the comparison: their titles, and the settings that a peer tries."""

from dataclasses import dataclass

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
    candidates: tuple[dict[str, int], ...] = ()
    """The settings that a peer tries. Without trials it takes the last."""


SIDES = {
    "sql": Side("SQL, one statement each", _STATEMENT_SETTINGS),
    "grouped": Side("SQL with group commit", _GROUP_COMMIT_SETTINGS),
    "one": Side("actorkit, one node"),
    "required": Side("actorkit, one node that requires the standby"),
    "three": Side("actorkit, three nodes"),
}
