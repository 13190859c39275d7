"""Triggers that keep running nodes out of a journal whose features they lack. See ``journal.engine.features``."""

from __future__ import annotations

from typing import Final

_REJECT: Final = """BEGIN
    SELECT RAISE(ABORT, 'the journal uses features that this actorkit or its store lacks: upgrade this node')
    FROM meta WHERE name LIKE 'feature:%' AND (
        substr({record}, 1, 2) = x'9298'
        OR substr({record}, 1, 2) = x'929a' AND substr(name, 9) NOT IN ('archive', 'deletion', 'retention')
        OR instr({record}, CAST('actorkit.lacks.' || substr(name, 9) AS BLOB)));
    END"""
_REJECT_MEMBER: Final = _REJECT.format(record="NEW.record")
_REJECT_OWNER: Final = _REJECT.format(record="(SELECT record FROM member WHERE member = NEW.owner)")

OLD_NODES: Final = (
    "DROP TRIGGER old_member_insert",
    "DROP TRIGGER old_member_update",
    f"CREATE TRIGGER old_member_insert BEFORE INSERT ON member {_REJECT_MEMBER}",
    f"CREATE TRIGGER old_member_update BEFORE UPDATE ON member {_REJECT_MEMBER}",
    f"CREATE TRIGGER old_owner BEFORE UPDATE ON lease WHEN NEW.owner <> '' {_REJECT_OWNER}",
)
"""The revision that rejects such a node's heartbeats, and its attempts to acquire a shard.

The second is needed because a node that wakes up from a pause is still a member, and may acquire before its heartbeat.
"""
