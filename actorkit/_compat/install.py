"""The table of old names. Importing this module attaches them, and all deprecated members, to the current API."""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final

from actorkit._compat import actors, context, errors, system
from actorkit._compat.names import Gone, Old, OldModules, add_old_names
from actorkit._compat.patching import Removed, ignoring
from actorkit.actor import ActorRef, ActorRuntime, Timers
from actorkit.cluster import Cluster, Member
from actorkit.journal import urls
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.protocols import ShardStatus
from actorkit.journal.sqlite import SqliteJournal
from actorkit.persistence.deprecated_declarations import INSTEAD_OF_WAITING

__all__ = ["OLD_MODULES", "OLD_NAMES", "actors", "context", "errors", "system"]

_Names = dict[str, Old | Gone]


def _kept(module: str, names: str, advice: str = "") -> _Names:
    return {name: Old(f"actorkit.{module}:{name}", advice) for name in names.split()}


def _gone(names: str, advice: str) -> _Names:
    return dict.fromkeys(names.split(), Gone(advice))


_MEMBERSHIP: Final = "the journal decides membership; use ActorSystem.members and ActorSystem.follow_members()"
_TURNS: Final = "actors have no turns; use self.context, and actorkit.logs.add_context for log fields"
_JOURNAL: Final = "nodes hold membership leases instead, and actorkit.projection keeps its own cursors"
_STORE: Final = "implement actorkit.journal.protocols.Store, and test it with actorkit.testing.journal_spec"

_CLUSTER_NODE: Final = _kept(
    "_compat.cluster", "ClusterNode", "pass listen=, advertise=, tls=, labels= and owns= to ActorSystem"
)
_EVENTS: Final = _kept(
    "_compat.cluster",
    "ClusterEvent ClusterFormed Downed EventsDropped JoinRefused MajorityGained MajorityLost MemberDown MemberJoined "
    "MemberLeaving MemberLeft MemberReachable MemberUnreachable MemberUp",
    "use ActorSystem.follow_members()",
)
_REACHABILITY: Final = _kept("_compat.cluster", "Reachability", "use Member.reachable")
_MESSAGE: Final = _kept("_compat.system", "Message", "call the handler on a reference from ActorSystem.get()")

OLD_NAMES: Final[dict[str, _Names]] = {
    "actorkit": _CLUSTER_NODE | _MESSAGE | {"ClusterEvent": _EVENTS["ClusterEvent"]},
    "actorkit.actor": _gone("Turn current_turn", _TURNS)
    | _gone("Deadlines Expirable", "pass deadline_s= to ask() and send()"),
    "actorkit.cluster": _EVENTS
    | _REACHABILITY
    | _gone("DowningLease JournalDowningLease MESSAGES Messenger Sender", _MEMBERSHIP),
    "actorkit.cluster.member": _REACHABILITY
    | _gone("ACCUSERS_MAX Change TRANSITIONS after merge objection of_another_store", _MEMBERSHIP),
    "actorkit.cluster.settings": _kept(
        "_compat.settings",
        "DowningSettings GossipSettings JoiningSettings ProbeSettings SuspicionSettings",
        "it is ignored; use ClusterSettings.lease_s, announce_s and patience_s",
    ),
    "actorkit.config": _CLUSTER_NODE,
    "actorkit.errors": _kept("_compat.errors", "CallCycle CallingOutAfterEmit", "it is never raised, so remove it"),
    "actorkit.journal.protocols": _gone("CursorStore LeaseStore", _STORE),
    "actorkit.logs": _Names(turn_fields=Old("actorkit.logs:add_context")) | _gone("LogFields", _TURNS),
    "actorkit.persistence.actor": {"EntityContext": Old("actorkit.persistence.decision:Decision")},
    "actorkit.persistence.calls": _MESSAGE,
}
"""Old names, by the module that had them."""

OLD_MODULES: Final[dict[str, _Names | Gone]] = {
    "actorkit.actor.context": _kept("actor", "ActorContext"),
    "actorkit.actor.stash": _kept("actor", "StashFull"),
    "actorkit.actor.turn": Gone(_TURNS),
    "actorkit.actor.watch": _kept("actor", "Signal Terminated"),
    "actorkit.cluster.events": _EVENTS,
    "actorkit.gateway": Gone(
        "serve HTTP with aiohttp or FastAPI, turn errors into responses with actorkit.problems.Problem, and get "
        "health checks and metrics from ActorSystem(operations=...)"
    ),
    "actorkit.persistence.async_handler": Gone(INSTEAD_OF_WAITING),
    "actorkit.persistence.past": {"Past": Old("actorkit:Past")},
    "actorkit.readmodel.derived": _kept("readmodel", "Derived"),
    "actorkit.readmodel.entry": _kept("readmodel", "Entry"),
    "actorkit.sharding.singletons": _kept("_compat.singletons", "SINGLETON_ID", 'use the id "singleton"'),
    "actorkit.testing.checkers.violation": _kept("testing.checkers", "Violation"),
    "actorkit.testing.journal_lease_spec": Gone(_STORE),
    "actorkit.tracing": _kept("ids", "Trace"),
    "actorkit.wire.settings": _kept("wire", "WireSettings"),
    **{
        f"actorkit.cluster.{name}": Gone(_MEMBERSHIP)
        for name in ("downing", "downing_lease", "failure_detector", "gossip", "joining", "messenger", "seeds")
    },
}
"""Modules that no longer exist."""

_REMOVED_MEMBERS: Final[list[tuple[type[Any], str, str]]] = [
    (ActorRef, "cell", "use the reference's tell(), send() and ask()"),
    (ActorRuntime, "forget variables", "use spawn() and stop()"),
    (Timers, "is_stale take", "use is_active()"),
    (Cluster, "downed event_counts events join majority peer_connected peer_lost sent unsent", _MEMBERSHIP),
    (Member, "accusers gone_s store version", "use Member.status and Member.reachable"),
    (ShardStatus, "remaining_s", "a shard stays with its owner for as long as that is in ActorSystem.members"),
    (MemoryJournal, "claim identity load_cursor renew save_cursor", _JOURNAL),
    (SqliteJournal, "claim identity load_cursor renew save_cursor", _JOURNAL),
]


def _install() -> None:
    for module, names in OLD_NAMES.items():
        add_old_names(import_module(module), names)
    OldModules(OLD_MODULES).install()
    for cls, members, advice in _REMOVED_MEMBERS:
        for member in members.split():
            setattr(cls, member, Removed(f"{cls.__name__}.{member}", advice))
    takers_of_a_clock: list[tuple[Any, str]] = [
        (MemoryJournal, "__init__"),
        (SqliteJournal, "__init__"),
        (urls, "journal_from_url"),
    ]
    for owner, name in takers_of_a_clock:
        setattr(owner, name, ignoring(getattr(owner, name), "clock", "a journal reads no clock, so remove it"))


_install()
