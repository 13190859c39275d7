"""Fills a new PostgreSQL journal with many stocks, by copying in SQL the events that actorkit wrote for one."""

from __future__ import annotations

import random
from collections import Counter

import asyncpg

from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from actorkit.journal.engine.positions import POSITION_BITS
from actorkit.persistence.records import decode_metadata
from bench.compare.programs.actorkit_commands import Stock

EVENTS_EACH = 10
_INDEXES = """
    SELECT coalesce('ALTER TABLE record DROP CONSTRAINT ' || conname, 'DROP INDEX ' || indexrelid::regclass),
        coalesce('ALTER TABLE record ADD CONSTRAINT ' || conname || ' ' || pg_get_constraintdef(pg_constraint.oid),
            pg_get_indexdef(indexrelid))
    FROM pg_index LEFT JOIN pg_constraint ON conindid = indexrelid WHERE indrelid = 'record'::regclass"""
_COPY_EVENT = """
    INSERT INTO record(log, stream, sequence, version, time_us, epoch, type, payload, metadata, key, outcome)
    SELECT id + ($1::bigint - 1) * in_shard, id, $1, $2, $3, $4, $5,
        overlay($6::bytea PLACING substr(token, 1, 16) FROM position($10::bytea IN $6)),
        overlay($7::bytea PLACING substr(token, 17) FROM position($11::bytea IN $7)),
        CASE WHEN $8::bytea IS NOT NULL THEN token END,
        overlay($9::bytea PLACING substr(token, 1, 16) FROM position($10 IN $9))
    FROM (SELECT *, md5(name || int8send($1))::bytea AS token FROM entity OFFSET 0) AS entity"""
"""Gives every entity one more event, with a reservation ($10), a command id ($11) and a key of its own."""
_MODEL = "SELECT sequence, version, time_us, epoch, type, payload, metadata, key, outcome FROM record ORDER BY log"


def _entities(count: int, shards: int) -> list[tuple[int, bytes, int]]:
    """In random order: each stream's id, which is its first ``log`` value, its name, and the streams in its shard."""
    sizes: Counter[int] = Counter()
    streams = []
    for number in random.Random(0).sample(range(count), count):
        name = f"Stock/stock-{number}"
        sizes[shard := shard_of(name, shards)] += 1
        streams.append((shard << POSITION_BITS | sizes[shard], name.encode()))
    return [(id, name, sizes[id >> POSITION_BITS]) for id, name in streams]


async def fill(database: str, entities: int) -> None:
    """Every other event has an idempotency key. Between two events of an entity lies one of every other entity."""
    async with ActorSystem(database) as system:
        reserve, shards = system.get(Stock, "model").reserve, system.store.shards
        keys = [str(number) if number % 2 else None for number in range(EVENTS_EACH)]
        replies = [await reserve.options(idempotency_key=key, deadline_s=60)(1) for key in keys]
    settings = {"search_path": "actorkit", "maintenance_work_mem": "1GB", "temp_buffers": "128MB"}
    connection = await asyncpg.connect(database, server_settings=settings)
    try:
        async with connection.transaction():
            model, indexes = await connection.fetch(_MODEL), await connection.fetch(_INDEXES)
            await connection.execute("CREATE TEMPORARY TABLE entity(id bigint, name bytea, in_shard bigint)")
            await connection.copy_records_to_table("entity", records=_entities(entities, shards))
            await connection.execute("TRUNCATE record, stream CASCADE; INSERT INTO stream SELECT id, name FROM entity")
            await connection.execute(";".join(drop for drop, _ in indexes))
            for row, reply in zip(model, replies, strict=True):
                command_id = decode_metadata(row["metadata"]).command_id
                await connection.execute(_COPY_EVENT, *row, reply.encode(), command_id.encode())
            await connection.execute(";".join(create for _, create in indexes))
            await connection.execute(
                "UPDATE shard SET head = coalesce((SELECT max(log) - (shard::bigint << $1) FROM record"
                " WHERE log > shard::bigint << $1 AND log < (shard + 1)::bigint << $1), 0)",
                POSITION_BITS,
            )
    finally:
        await connection.close()
