"""The tables and functions of a journal in PostgreSQL.

What must be decided together is a function of the server, so that it takes one round trip: a client that stood still
between two would keep its locks. A member that announces itself touches ``member`` alone, so that it never waits for an
append. Who takes several locks takes them in this order: ``meta``, members by name, leases and then shards by number.

A stream's number is the place in the logs of its first record, so that nobody has to be asked for one. Names, types and
keys are ``bytea``, since text cannot hold null characters, and sorts by the database's locale.

Only the receiver deletes messages, only the sender writes its lanes, each under the lock of its own shard. The one row
that both need is that of a lane that has become empty: the receiver deletes it unless the sender has it just then.
"""

from __future__ import annotations

import re
from typing import Final

__all__ = ["FUNCTIONS", "NAMES", "POSITION_BITS", "POSITION_MASK", "STEPS", "is_schema_name"]

POSITION_BITS: Final = 40
"""``record.log`` is ``shard << 40 | position``."""
POSITION_MASK: Final = (1 << POSITION_BITS) - 1


def is_schema_name(name: str) -> bool:
    """True for names that need no quotes."""
    return re.fullmatch(r"[a-z_][a-z0-9_]{0,62}", name) is not None


_FIRST: Final = """
CREATE TABLE meta(name text PRIMARY KEY, value bigint NOT NULL);
CREATE TABLE shard(shard integer PRIMARY KEY, epoch bigint NOT NULL, head bigint NOT NULL) WITH (fillfactor = 30);
CREATE TABLE secret(secret bytea NOT NULL);
CREATE TABLE member(
    member bytea PRIMARY KEY, number bigint NOT NULL, beats bigint NOT NULL, record bytea NOT NULL)
    WITH (fillfactor = 30);
CREATE TABLE lease(shard integer PRIMARY KEY, epoch bigint NOT NULL, owner bytea NOT NULL);
CREATE TABLE stream(id bigint PRIMARY KEY, name bytea NOT NULL UNIQUE);
CREATE TABLE record(
    log bigint PRIMARY KEY, stream bigint NOT NULL, sequence bigint, version bigint NOT NULL, time_us bigint NOT NULL,
    epoch bigint NOT NULL, type bytea NOT NULL, payload bytea NOT NULL, metadata bytea NOT NULL, key bytea,
    outcome bytea, UNIQUE (stream, sequence));
CREATE INDEX record_key ON record(stream, key) WHERE key IS NOT NULL;
CREATE INDEX record_keyed ON record(stream, time_us) WHERE key IS NOT NULL;
CREATE TABLE snapshot(
    stream bytea, sequence bigint, time_us bigint NOT NULL, payload bytea NOT NULL, PRIMARY KEY (stream, sequence));
CREATE TABLE due(
    lane boolean, stream bytea, name bytea, shard integer NOT NULL, at_us bigint NOT NULL, tries bigint NOT NULL,
    call bytea, PRIMARY KEY (lane, stream, name));
CREATE INDEX due_at ON due(shard, at_us);
CREATE TABLE message(
    sender bytea, target bytea, number bigint, call bytea NOT NULL, PRIMARY KEY (sender, target, number));
CREATE TABLE refused(
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, shard integer NOT NULL, sender bytea NOT NULL,
    target bytea NOT NULL, number bigint, call bytea NOT NULL, refusal bytea NOT NULL, time_us bigint NOT NULL);
CREATE TABLE form(
    type bytea NOT NULL, event bytea NOT NULL, version bigint NOT NULL, form bytea NOT NULL, release bigint NOT NULL);
CREATE UNIQUE INDEX form_key ON form(type, event, version, sha256(form));
CREATE TABLE release(number bigint PRIMARY KEY, digest bytea NOT NULL UNIQUE);
"""
"""``due`` holds reminders, and lanes without their messages. ``refused.number`` is null for reminders."""

_INBOX: Final = """
CREATE TABLE inbox(
    number bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, transaction xid8 NOT NULL DEFAULT pg_current_xact_id(),
    type text NOT NULL, id text NOT NULL, command text NOT NULL CHECK (command <> ''),
    arguments jsonb NOT NULL DEFAULT '{}'
        CHECK (jsonb_typeof(arguments) = 'object' AND octet_length(arguments::text) <= 1000000));

-- Transactions that notify commit one after another, which took a server from 3,800 to 420 commits a second. So of
-- those that go on at the same time one does. Who is told looks again and again for a while.
CREATE FUNCTION posted() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF pg_try_advisory_xact_lock(hashtext(TG_TABLE_SCHEMA || '.inbox')) THEN
        PERFORM pg_notify(TG_TABLE_SCHEMA || '.inbox', '');
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER posted AFTER INSERT ON inbox FOR EACH STATEMENT EXECUTE FUNCTION posted();
"""
"""The commands that others insert in transactions of their own."""

_RUNS: Final = """
CREATE TABLE run(
    stream bytea PRIMARY KEY, type bytea NOT NULL, phase bytea NOT NULL, step bytea NOT NULL, begun_us bigint NOT NULL,
    changed_us bigint NOT NULL, tries bigint NOT NULL, why bytea NOT NULL, shard integer);
CREATE INDEX run_phase ON run(type, phase, step, begun_us, stream);
CREATE INDEX run_active ON run(shard, stream) WHERE shard IS NOT NULL;
"""
"""``run.shard`` is null where nobody has to go on with the run."""

_BATCHES: Final = """
CREATE TYPE batch_head AS (shard integer, was_epoch bigint, was_head bigint, head bigint);
CREATE TYPE batch_settled AS (n integer, lane boolean, stream bytea, name bytea, number bigint);
CREATE TYPE batch_stream AS (id bigint, name bytea);
CREATE TYPE batch_record AS (
    log bigint, stream bigint, sequence bigint, version bigint, time_us bigint, epoch bigint, type bytea, payload bytea,
    metadata bytea, key bytea, outcome bytea);
CREATE TYPE batch_owed AS (
    n integer, kind text, shard integer, stream bytea, name bytea, number bigint, at_us bigint, body bytea);
CREATE TYPE batch_form AS (type bytea, event bytea, version bigint, form bytea, release bigint);
CREATE TYPE batch_note AS (
    stream bytea, type bytea, phase bytea, step bytea, begun_us bigint, changed_us bigint, tries bigint, why bytea,
    shard integer);
"""
"""The rows that a batch travels as; ``n`` is the place of an append in it. Arrays of rows cost the client less than
an array for each column. They are not the tables' own types, so that those can get more columns."""

STEPS: Final = (_FIRST, _INBOX, _RUNS, _BATCHES)
"""The SQL that makes each version of the tables out of the one before; the first, out of nothing.

A step that was released stays as it is. Nodes of the release before run on while it is done, and after it: it adds, and
leaves to a later one to take away. A function whose parameters change in name, or whose result does, is dropped here.
"""

FUNCTIONS: Final = """
CREATE OR REPLACE FUNCTION timeline() RETURNS bigint LANGUAGE sql VOLATILE AS $$
    SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint
$$;

-- Stores a batch as its client has worked it out, if the shards are as it has remembered them and all that it settles
-- is there. Otherwise nothing is stored, and the rows say which 'shard' is otherwise, or of which append something is
-- 'gone'. If it is stored, they say which appends have sent a message that waits 'behind' others.
CREATE OR REPLACE FUNCTION append(
    heads batch_head[], settled batch_settled[], streams batch_stream[], records batch_record[], changes batch_owed[],
    forms batch_form[], runs batch_note[]
) RETURNS TABLE(what text, which integer) LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY WITH locked AS MATERIALIZED (
            SELECT shard.*, was_epoch, was_head FROM unnest(heads) AS was JOIN shard USING (shard)
            ORDER BY shard.shard FOR NO KEY UPDATE OF shard)
        SELECT 'shard', shard FROM locked WHERE epoch <> was_epoch OR head <> was_head;
    IF FOUND THEN RETURN; END IF;
    IF cardinality(settled) > 0 THEN
        RETURN QUERY SELECT 'gone', wanted.n FROM unnest(settled) AS wanted
            WHERE CASE WHEN lane
                THEN (SELECT true FROM message
                    WHERE sender = wanted.stream AND target = wanted.name AND message.number = wanted.number)
                ELSE (SELECT true FROM due
                    WHERE NOT due.lane AND due.stream = wanted.stream AND due.name = wanted.name
                        AND due.at_us = wanted.number)
                END IS NULL;
        IF FOUND THEN RETURN; END IF;
    END IF;
    IF cardinality(records) > 0 THEN
        UPDATE shard SET head = now.head FROM unnest(heads) AS now
            WHERE shard.shard = now.shard AND now.head <> now.was_head;
        IF cardinality(streams) > 0 THEN
            INSERT INTO stream SELECT * FROM unnest(streams);
        END IF;
        INSERT INTO record SELECT * FROM unnest(records);
    END IF;
    IF cardinality(changes) > 0 THEN
        RETURN QUERY SELECT 'behind', n FROM owe(changes) AS n;
    END IF;
    IF cardinality(forms) > 0 THEN
        INSERT INTO form SELECT * FROM unnest(forms) ON CONFLICT DO NOTHING;
    END IF;
    IF cardinality(runs) > 0 THEN
        INSERT INTO run SELECT * FROM unnest(runs)
            ON CONFLICT (stream) DO UPDATE SET phase = excluded.phase, step = excluded.step,
                changed_us = excluded.changed_us, tries = excluded.tries, why = excluded.why, shard = excluded.shard;
    END IF;
END $$;

-- Does one after another what the appends of a batch settle and owe; returns those whose message is not the first of
-- its lane. Each row is found by an index, whatever the planner believed of the tables when they were small.
CREATE OR REPLACE FUNCTION owe(changes batch_owed[]) RETURNS SETOF integer LANGUAGE plpgsql AS $$
DECLARE
    op batch_owed;
    emptied bytea[] := '{}';
    emptied_names bytea[] := '{}';
BEGIN
    FOREACH op IN ARRAY changes LOOP
        CASE op.kind
        WHEN 'send' THEN
            -- The lane first: whoever would delete it, since it has become empty, waits for its lock or has it.
            INSERT INTO due VALUES (true, op.stream, op.name, op.shard, op.at_us, 0, NULL)
                ON CONFLICT (lane, stream, name) DO UPDATE SET at_us = excluded.at_us, tries = 0
                WHERE NOT EXISTS (SELECT FROM message WHERE sender = op.stream AND target = op.name);
            IF NOT FOUND THEN RETURN NEXT op.n; END IF;
            INSERT INTO message VALUES (op.stream, op.name, op.number, op.body);
        WHEN 'handle', 'refuse' THEN
            IF op.kind = 'refuse' THEN
                INSERT INTO refused(shard, sender, target, number, call, refusal, time_us)
                    SELECT (SELECT shard FROM due WHERE lane AND stream = op.stream AND name = op.name),
                        sender, target, number, call, op.body, op.at_us
                    FROM message WHERE sender = op.stream AND target = op.name AND number = op.number;
            END IF;
            DELETE FROM message WHERE sender = op.stream AND target = op.name AND number = op.number;
            IF NOT EXISTS (SELECT FROM message WHERE sender = op.stream AND target = op.name) THEN
                emptied := emptied || op.stream;
                emptied_names := emptied_names || op.name;
            END IF;
        WHEN 'remind' THEN
            INSERT INTO due VALUES (false, op.stream, op.name, op.shard, op.at_us, 0, op.body)
                ON CONFLICT (lane, stream, name) DO UPDATE SET at_us = excluded.at_us, call = excluded.call;
        WHEN 'forget', 'refuse reminder' THEN
            IF op.kind = 'refuse reminder' THEN
                INSERT INTO refused(shard, sender, target, call, refusal, time_us)
                    SELECT shard, stream, stream, call, op.body, op.at_us
                    FROM due WHERE NOT lane AND stream = op.stream AND name = op.name;
            END IF;
            DELETE FROM due WHERE NOT lane AND stream = op.stream AND name = op.name;
        WHEN 'wait' THEN
            UPDATE due SET at_us = op.at_us, tries = op.number WHERE lane AND stream = op.stream AND name = op.name
                AND EXISTS (SELECT FROM message WHERE sender = op.stream AND target = op.name);
        END CASE;
    END LOOP;
    -- Last, so that nobody waits for a lock who has one that others may wait for.
    IF cardinality(emptied) > 0 THEN
        PERFORM tidy(emptied, emptied_names);
    END IF;
END $$;

-- Deletes those of the lanes that are empty, unless their sender is at them.
CREATE OR REPLACE FUNCTION tidy(streams bytea[], names bytea[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    empty record;
BEGIN
    FOR empty IN SELECT * FROM unnest(streams, names) AS each(stream, name) LOOP
        PERFORM FROM due WHERE lane AND stream = empty.stream AND name = empty.name FOR UPDATE SKIP LOCKED;
        IF FOUND THEN
            -- By a new look: a message may have come before the lock.
            DELETE FROM due WHERE lane AND stream = empty.stream AND name = empty.name
                AND NOT EXISTS (SELECT FROM message WHERE sender = empty.stream AND target = empty.name);
        END IF;
    END LOOP;
END $$;

CREATE OR REPLACE FUNCTION retry_refused(wanted bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    call_again refused;
BEGIN
    DELETE FROM refused WHERE id = wanted RETURNING * INTO call_again;
    IF NOT FOUND THEN RETURN false; END IF;
    INSERT INTO due VALUES (true, call_again.sender, call_again.target, call_again.shard, call_again.time_us, 0, NULL)
        ON CONFLICT (lane, stream, name) DO UPDATE SET at_us = least(due.at_us, excluded.at_us), tries = 0;
    INSERT INTO message VALUES (
        call_again.sender, call_again.target, coalesce(call_again.number, -call_again.id), call_again.call);
    RETURN true;
END $$;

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

CREATE OR REPLACE FUNCTION save_snapshot(
    name bytea, new_sequence bigint, new_time bigint, new_payload bytea, keep integer
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO snapshot VALUES (name, new_sequence, new_time, new_payload)
        ON CONFLICT (stream, sequence) DO UPDATE SET time_us = excluded.time_us, payload = excluded.payload;
    DELETE FROM snapshot WHERE stream = name AND sequence NOT IN (
        SELECT sequence FROM snapshot AS kept WHERE kept.stream = name ORDER BY sequence DESC LIMIT keep);
END $$;

CREATE OR REPLACE FUNCTION enter_release(new_digest bytea) RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    LOCK TABLE release IN SHARE ROW EXCLUSIVE MODE;
    INSERT INTO release SELECT (SELECT coalesce(max(number), 0) + 1 FROM release), new_digest
        ON CONFLICT (digest) DO NOTHING;
    RETURN (SELECT number FROM release WHERE digest = new_digest);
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

-- Gives a member what is free, or its own. The epoch contains the time line: a standby that lagged behind when it was
-- promoted would else give an epoch that was given before, and let the old owner's appends pass.
CREATE OR REPLACE FUNCTION acquire(shards integer[], new_owner bytea)
RETURNS TABLE(shard integer, taken boolean, epoch bigint, head bigint, owner bytea) LANGUAGE plpgsql AS $$
#variable_conflict use_column
DECLARE
    free integer[];
BEGIN
    PERFORM FROM lease WHERE lease.shard = ANY(shards) ORDER BY lease.shard FOR NO KEY UPDATE;
    free := ARRAY(SELECT lease.shard FROM lease WHERE lease.shard = ANY(shards)
        AND EXISTS (SELECT FROM member WHERE member = new_owner)
        AND (lease.owner = new_owner OR NOT EXISTS (SELECT FROM member WHERE member = lease.owner)));
    PERFORM FROM shard WHERE shard.shard = ANY(free) ORDER BY shard.shard FOR NO KEY UPDATE;
    UPDATE shard SET epoch = greatest(shard.epoch + 1, (timeline() - 1) << 32) WHERE shard.shard = ANY(free);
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
"""All functions, as this version has them; made anew after each step."""

NAMES: Final = tuple(re.findall(r"CREATE (?:OR REPLACE )?(?:TABLE|FUNCTION) (\w+)", "".join(STEPS) + FUNCTIONS))
"""The names of all tables and functions."""
