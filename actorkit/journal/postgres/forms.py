"""Event schemas (table ``form``) and the application releases that wrote them, in PostgreSQL."""

from __future__ import annotations

from typing import Final

__all__ = ["FORGET_FORMS", "FUNCTIONS", "READ_FORMS", "READ_RELEASES"]

READ_FORMS: Final = "SELECT type, event, version, form, release FROM form"
READ_RELEASES: Final = "SELECT digest, number FROM release"
FORGET_FORMS: Final = "DELETE FROM form WHERE type = $1 AND ($2::bytea IS NULL OR event = $2) RETURNING version"

FUNCTIONS: Final = """
CREATE OR REPLACE FUNCTION enter_release(new_digest bytea) RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    LOCK TABLE release IN SHARE ROW EXCLUSIVE MODE;
    INSERT INTO release SELECT (SELECT coalesce(max(number), 0) + 1 FROM release), new_digest
        ON CONFLICT (digest) DO NOTHING;
    RETURN (SELECT number FROM release WHERE digest = new_digest);
END $$;
"""
