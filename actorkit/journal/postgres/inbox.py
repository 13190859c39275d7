"""The inbox table, into which other programs insert commands within their own transactions."""

from __future__ import annotations

from typing import Final

__all__ = ["FUNCTIONS", "READ_INBOX"]

READ_INBOX: Final = (
    "SELECT number, type, id, command, arguments::text FROM inbox WHERE number > $1 ORDER BY number LIMIT $2"
)

FUNCTIONS: Final = """
-- Moves commands out of the inbox to where messages are, and those with a refusal to the refused ones. Those of one
-- transaction to one stream are a lane.
CREATE OR REPLACE FUNCTION take_in(
    numbers bigint[], shards integer[], streams bytea[], calls bytea[], refusals bytea[], now_us bigint
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    sent batch_owed[];
BEGIN
    WITH taken AS (DELETE FROM inbox WHERE number = ANY(numbers) RETURNING number, transaction),
    given AS MATERIALIZED (
        SELECT *, convert_to('inbox/' || transaction, 'UTF8') AS sender
        FROM taken JOIN unnest(numbers, shards, streams, calls, refusals)
            AS each(number, shard, stream, call, refusal) USING (number)),
    refusing AS (
        INSERT INTO refused(shard, sender, target, number, call, refusal, time_us)
        SELECT shard, sender, stream, number, call, refusal, now_us FROM given WHERE refusal IS NOT NULL)
    SELECT array_agg((0, 'send', shard, sender, stream, number, now_us, call)::batch_owed)
        INTO sent FROM given WHERE refusal IS NULL;
    IF sent IS NOT NULL THEN
        PERFORM owe(sent);
    END IF;
END $$;
"""
