"""The counts of removed run ids in PostgreSQL. See ``actorkit.journal.removed_ids``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from actorkit.journal.removed_ids import IdPage

__all__ = ["HAS_TABLE", "READ", "REMOVED_IDS", "WRITE", "arguments_of"]

REMOVED_IDS: Final = """
CREATE TABLE removed_id(
    first bigint PRIMARY KEY, version bigint NOT NULL, base bigint NOT NULL, entries bytea NOT NULL);
INSERT INTO removed_id SELECT 0, 0, count(*), ''::bytea FROM meta WHERE name = 'feature:retention';
DO $$
DECLARE
    granted record;
BEGIN
    FOR granted IN SELECT grantee, privilege_type FROM pg_class, aclexplode(relacl)
        WHERE oid = 'shard'::regclass AND grantee <> relowner
        UNION SELECT grantee, privilege_type FROM pg_class, aclexplode(relacl)
        WHERE oid = 'record'::regclass AND grantee <> relowner
    LOOP
        EXECUTE format('GRANT %s ON removed_id TO %s', granted.privilege_type,
            CASE granted.grantee WHEN 0 THEN 'PUBLIC' ELSE granted.grantee::regrole::text END);
    END LOOP;
END $$;
"""
"""The revision that creates the table. Each role gets the privileges that it has on ``shard`` or ``record``."""

HAS_TABLE: Final = "SELECT to_regclass('removed_id') IS NOT NULL"

READ: Final = """
    SELECT DISTINCT ON (first) found.* FROM unnest($1::bigint[]) AS asked(fingerprint) CROSS JOIN LATERAL (
        SELECT * FROM removed_id WHERE first <= fingerprint ORDER BY first DESC LIMIT 1) AS found
    ORDER BY first"""

# The pages are locked in order, so that two nodes cannot deadlock.
WRITE: Final = """
    WITH given AS MATERIALIZED (
        SELECT * FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::bigint[], $5::bytea[])
            AS each(changed, first, version, base, entries)),
    locked AS MATERIALIZED (
        SELECT first, version FROM removed_id WHERE first = ANY($1) ORDER BY first FOR NO KEY UPDATE)
    INSERT INTO removed_id SELECT given.first, given.version, base, entries
        FROM given JOIN locked ON locked.first = changed AND locked.version = given.version - 1
        ON CONFLICT (first) DO UPDATE SET version = excluded.version, entries = excluded.entries"""


def arguments_of(groups: Sequence[Sequence[IdPage]]) -> list[list[Any]]:
    """The arguments of ``WRITE``."""
    rows = [(pages[0].first, *page) for pages in groups for page in pages]
    return [[row[n] for row in rows] for n in range(5)]
