"""The rows of a journal in PostgreSQL as all engines have them, for copies."""

from __future__ import annotations

from typing import Final

from actorkit.journal.positions import POSITION_BITS

__all__ = ["ADD", "CLEAR", "READ"]

READ: Final = {
    "message": """
        SELECT sender, target, number, shard, at_us, tries, message.call FROM message CROSS JOIN LATERAL (
            SELECT * FROM due WHERE lane AND stream = sender AND name = target LIMIT 1) AS lane
        WHERE (sender, target, number) > ($1, $2, $3) ORDER BY sender, target, number LIMIT $4""",
    "reminder": """
        SELECT stream, name, shard, at_us, call FROM due WHERE NOT lane AND (lane, stream, name) > (false, $1, $2)
        ORDER BY lane, stream, name LIMIT $3""",
    "run": "SELECT * FROM run WHERE stream > $1 ORDER BY stream LIMIT $2",
    "refused": """
        SELECT id, shard, sender, target, number, call, refusal, time_us FROM refused WHERE id > $1 ORDER BY id LIMIT $2
        """,
    "form": """
        SELECT * FROM form WHERE (type, event, version, form) > ($1, $2, $3, $4)
        ORDER BY type, event, version, form LIMIT $5""",
    "release": "SELECT * FROM release WHERE number > $1 ORDER BY number LIMIT $2",
    "removed_id": "SELECT * FROM removed_id WHERE first > $1 ORDER BY first LIMIT $2",
    "origin": "SELECT * FROM origin WHERE (stream, sequence) > ($1, $2) ORDER BY stream, sequence LIMIT $3",
}

ADD: Final = {
    "record": f"""
        WITH given AS MATERIALIZED (
            SELECT shard::bigint << {POSITION_BITS} | position AS log, * FROM unnest(
                $1::integer[], $2::bigint[], $3::bytea[], $4::bigint[], $5::bytea[], $6::bigint[], $7::bytea[],
                $8::bigint[], $9::bigint[], $10::bytea[], $11::bytea[], $12::bytea[]) AS each(
                shard, position, name, sequence, type, version, payload, time_us, epoch, metadata, key, outcome)),
        advanced AS (
            UPDATE shard SET head = last.position
            FROM (SELECT shard, max(position) AS position FROM given GROUP BY shard) AS last
            WHERE shard.shard = last.shard),
        created AS (
            INSERT INTO stream SELECT min(log), name FROM given GROUP BY name ON CONFLICT (name) DO NOTHING
            RETURNING id, name)
        INSERT INTO record
            SELECT log, id, nullif(sequence, 0), version, time_us, epoch, type, payload, metadata, key, outcome
            FROM given JOIN (
                SELECT * FROM created UNION ALL SELECT * FROM stream WHERE name = ANY($3)) AS known USING (name)""",  # noqa: S608
    "message": """
        WITH given AS MATERIALIZED (
            SELECT * FROM unnest(
                $1::bytea[], $2::bytea[], $3::bigint[], $4::integer[], $5::bigint[], $6::bigint[], $7::bytea[])
                AS each(sender, target, number, shard, at_us, tries, call)),
        lanes AS (
            INSERT INTO due SELECT DISTINCT true, sender, target, shard, at_us, tries, NULL::bytea FROM given
            ON CONFLICT DO NOTHING)
        INSERT INTO message SELECT sender, target, number, call FROM given""",
    "reminder": """
        INSERT INTO due SELECT false, stream, name, shard, at_us, 0, call
        FROM unnest($1::bytea[], $2::bytea[], $3::integer[], $4::bigint[], $5::bytea[])
            AS each(stream, name, shard, at_us, call)""",
    "run": """
        INSERT INTO run SELECT * FROM unnest(
            $1::bytea[], $2::bytea[], $3::bytea[], $4::bytea[], $5::bigint[], $6::bigint[], $7::bigint[], $8::bytea[],
            $9::integer[])""",
    "refused": """
        WITH added AS (
            INSERT INTO refused OVERRIDING SYSTEM VALUE SELECT * FROM unnest(
                $1::bigint[], $2::integer[], $3::bytea[], $4::bytea[], $5::bigint[], $6::bytea[], $7::bytea[],
                $8::bigint[])
            RETURNING id)
        SELECT setval(pg_get_serial_sequence('refused', 'id'), max(id)) FROM added""",
    "form": "INSERT INTO form SELECT * FROM unnest($1::bytea[], $2::bytea[], $3::bigint[], $4::bytea[], $5::bigint[])",
    "release": "INSERT INTO release SELECT * FROM unnest($1::bigint[], $2::bytea[])",
    "gap": "SELECT {schema}.copy_gaps($1, $2, $3) WHERE {guard}",
    "origin": "INSERT INTO origin SELECT * FROM unnest($1::bytea[], $2::bigint[], $3::bigint[], $4::bytea[])",
    "removed_id": """
        INSERT INTO removed_id SELECT * FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::bytea[])
        ON CONFLICT (first) DO UPDATE
        SET version = excluded.version, base = excluded.base, entries = excluded.entries""",
    "head": """
        UPDATE shard SET head = given.head FROM unnest($1::integer[], $2::bigint[]) AS given(shard, head)
        WHERE shard.shard = given.shard""",
    "shard": """
        UPDATE shard SET epoch = given.epoch FROM unnest($1::integer[], $2::bigint[]) AS given(shard, epoch)
        WHERE shard.shard = given.shard""",
    "meta": """
        INSERT INTO meta SELECT convert_from(name, 'UTF8'), value
        FROM unnest($1::bytea[], $2::bigint[]) AS each(name, value)
        ON CONFLICT (name) DO UPDATE SET value = excluded.value""",
}
"""The statement that adds rows to each table; it takes them column by column."""

CLEAR: Final = "TRUNCATE message, due, run, refused, form, release"
