"""Cluster members and their shard leases in PostgreSQL."""

from __future__ import annotations

from typing import Final

__all__ = ["FUNCTIONS", "STATUS"]

STATUS: Final = """SELECT shard, coalesce((SELECT member FROM member WHERE member = owner), ''), shard.epoch, head
    FROM shard JOIN lease USING (shard) WHERE $1::integer[] IS NULL OR shard = ANY($1) ORDER BY shard"""

FUNCTIONS: Final = """
-- 1 on services that forbid or lack the WAL functions.
CREATE OR REPLACE FUNCTION timeline() RETURNS bigint LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    RETURN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint;
EXCEPTION WHEN OTHERS THEN
    RETURN 1;
END $$;

-- Members join one after another, so that who sees another one with a greater number was there before it.
CREATE OR REPLACE FUNCTION announce(me bytea, new_record bytea, joins boolean, gone bytea[], gone_beats bigint[])
RETURNS SETOF member LANGUAGE plpgsql AS $$
DECLARE
    new_number bigint;
BEGIN
    IF joins THEN
        UPDATE meta SET value = value + 1 WHERE name = 'joined' RETURNING value INTO new_number;
    END IF;
    IF cardinality(gone) > 0 THEN
        PERFORM FROM member WHERE member.member = ANY(gone || me) ORDER BY member.member FOR UPDATE;
        DELETE FROM member USING unnest(gone, gone_beats) AS still(member, beats)
            WHERE member.member = still.member AND member.beats = still.beats;
    END IF;
    UPDATE member SET beats = beats + 1, record = new_record WHERE member.member = me;
    IF joins AND NOT FOUND THEN
        INSERT INTO member VALUES (me, new_number, 1, new_record);
    END IF;
    RETURN QUERY SELECT * FROM member ORDER BY number;
END $$;

-- Gives a member what is free, or its own. A standby that lagged behind when it was promoted must not hand out an epoch
-- again. Current nodes raise all epochs before they write to it; for nodes of earlier releases, the timeline does it.
CREATE OR REPLACE FUNCTION acquire(shards integer[], new_owner bytea)
RETURNS TABLE(shard integer, taken boolean, epoch bigint, head bigint, owner bytea) LANGUAGE plpgsql AS $$
#variable_conflict use_column
DECLARE
    free integer[];
    now_timeline bigint := timeline();
    least_epoch bigint := greatest((now_timeline - 1) << 32, (SELECT value FROM meta WHERE name = 'epoch_floor')
        + ((now_timeline - (SELECT value FROM meta WHERE name = 'home_timeline')) << 16));
BEGIN
    PERFORM FROM lease WHERE lease.shard = ANY(shards) ORDER BY lease.shard FOR NO KEY UPDATE;
    free := ARRAY(SELECT lease.shard FROM lease WHERE lease.shard = ANY(shards)
        AND EXISTS (SELECT FROM member WHERE member = new_owner)
        AND (lease.owner = new_owner OR NOT EXISTS (SELECT FROM member WHERE member = lease.owner)));
    PERFORM FROM shard WHERE shard.shard = ANY(free) ORDER BY shard.shard FOR NO KEY UPDATE;
    UPDATE shard SET epoch = greatest(shard.epoch + 1, least_epoch) WHERE shard.shard = ANY(free);
    UPDATE lease SET epoch = shard.epoch, owner = new_owner
        FROM shard WHERE shard.shard = lease.shard AND lease.shard = ANY(free);
    RETURN QUERY SELECT shard.shard, shard.shard = ANY(free), shard.epoch, shard.head,
        coalesce((SELECT member FROM member WHERE member = lease.owner), '')
        FROM shard JOIN lease USING (shard) WHERE shard.shard = ANY(shards);
END $$;

CREATE OR REPLACE FUNCTION release(shards integer[], epochs bigint[], same_owner bytea)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM lease WHERE lease.shard = ANY(shards) ORDER BY lease.shard FOR NO KEY UPDATE;
    UPDATE lease SET owner = '' FROM unnest(shards, epochs) AS mine(shard, epoch)
        WHERE lease.shard = mine.shard AND lease.epoch = mine.epoch AND lease.owner = same_owner;
END $$;
"""
