"""Snapshots in PostgreSQL."""

from __future__ import annotations

from typing import Final

__all__ = ["DELETE_SNAPSHOTS", "FUNCTIONS", "READ_SNAPSHOTS"]

READ_SNAPSHOTS: Final = """SELECT sequence, time_us, payload FROM snapshot
    WHERE stream = $1 AND ($2::bigint IS NULL OR sequence <= $2) AND ($3::bigint IS NULL OR time_us <= $3)
    ORDER BY sequence DESC LIMIT $4"""

DELETE_SNAPSHOTS: Final = """DELETE FROM snapshot WHERE (stream, sequence) IN (
        SELECT stream, sequence FROM snapshot WHERE stream >= $1 AND ($2::bytea IS NULL OR stream < $2) LIMIT $3)
    RETURNING sequence"""

FUNCTIONS: Final = """
CREATE OR REPLACE FUNCTION save_snapshot(
    name bytea, new_sequence bigint, new_time bigint, new_payload bytea, keep integer
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO snapshot VALUES (name, new_sequence, new_time, new_payload)
        ON CONFLICT (stream, sequence) DO UPDATE SET time_us = excluded.time_us, payload = excluded.payload;
    DELETE FROM snapshot WHERE stream = name AND sequence NOT IN (
        SELECT sequence FROM snapshot AS kept WHERE kept.stream = name ORDER BY sequence DESC LIMIT keep);
END $$;
"""
