"""The numbered migrations of a PostgreSQL journal. A new journal runs all of them."""

from __future__ import annotations

from typing import Final

from actorkit.journal.postgres.links import LINKS
from actorkit.journal.postgres.packing import DOMAINS
from actorkit.journal.postgres.removed_ids import REMOVED_IDS

__all__ = ["REVISIONS", "STEPS"]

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

_REPLICATION: Final = """
ALTER TABLE inbox ADD CONSTRAINT names_too_long
    CHECK (octet_length(type) + octet_length(id) + octet_length(command) <= 10000) NOT VALID;
ALTER TABLE secret REPLICA IDENTITY FULL;
ALTER TABLE form REPLICA IDENTITY FULL;
"""
"""Logical replication needs a replica identity for the two tables without a primary key. The functions of this
revision work without the WAL functions and with any schema name."""

_FEATURES: Final = """
CREATE FUNCTION reject_old_member() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF (SELECT value FROM meta WHERE name = 'schema') > 1000 THEN
        RAISE object_not_in_prerequisite_state
            USING MESSAGE = 'the journal uses features of a newer actorkit: upgrade this node';
    END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER old_member BEFORE INSERT OR UPDATE ON member FOR EACH ROW
    WHEN (substr(NEW.record, 1, 2) = decode('9298', 'hex')) EXECUTE FUNCTION reject_old_member();
"""
"""Rejects heartbeats of release 0.1.1 once the journal uses a feature. See ``actorkit.journal.features``."""

_REMOVAL: Final = """
CREATE TABLE gap(last bigint PRIMARY KEY, first bigint NOT NULL, epoch bigint NOT NULL);
CREATE TABLE origin(
    stream bytea, sequence bigint, time_us bigint NOT NULL, pending_type bytea, PRIMARY KEY (stream, sequence));
CREATE INDEX origin_pending ON origin(pending_type, time_us, stream, sequence) WHERE pending_type IS NOT NULL;
DO $$
DECLARE
    granted record;
BEGIN
    FOR granted IN SELECT grantee, privilege_type FROM pg_class, aclexplode(relacl)
        WHERE oid = 'record'::regclass AND grantee <> relowner
    LOOP
        EXECUTE format('GRANT %s ON gap, origin TO %s', granted.privilege_type,
            CASE granted.grantee WHEN 0 THEN 'PUBLIC' ELSE granted.grantee::regrole::text END);
    END LOOP;
END $$;
"""
"""See ``actorkit.journal.removal``. ``first`` and ``last`` are values of ``record.log``. ``pending_type`` is the entity
type until the records before the origin are removed. Each role gets the privileges that it has on ``record``."""

_ARCHIVE: Final = """
CREATE TABLE archive(id integer PRIMARY KEY, location text NOT NULL);
CREATE TABLE segment(
    shard integer, first bigint NOT NULL, last bigint, name text NOT NULL, size_bytes bigint NOT NULL,
    summary bytea NOT NULL, PRIMARY KEY (shard, last), UNIQUE (shard, first));
CREATE TABLE archived(
    stream bigint REFERENCES stream ON DELETE CASCADE, segment bigint, shard integer NOT NULL,
    last_sequence bigint NOT NULL, keyed_us bigint, start bigint NOT NULL, size_bytes bigint NOT NULL,
    checksum bigint NOT NULL, keys bytea NOT NULL, PRIMARY KEY (stream, segment));
DO $$
DECLARE
    granted record;
BEGIN
    FOR granted IN SELECT grantee, privilege_type FROM pg_class, aclexplode(relacl)
        WHERE oid = 'record'::regclass AND grantee <> relowner
    LOOP
        EXECUTE format('GRANT %s ON archive, segment, archived TO %s', granted.privilege_type,
            CASE granted.grantee WHEN 0 THEN 'PUBLIC' ELSE granted.grantee::regrole::text END);
    END LOOP;
END $$;
"""
"""See ``actorkit.journal.archive.index``. ``archived.segment`` is the ``last`` position of the segment."""

_GAP_PAGES: Final = """
CREATE TABLE gap_page(first bigint PRIMARY KEY, epoch bigint NOT NULL, bits bytea NOT NULL);
DO $$
DECLARE
    granted record;
BEGIN
    FOR granted IN SELECT grantee, privilege_type FROM pg_class, aclexplode(relacl)
        WHERE oid = 'gap'::regclass AND grantee <> relowner
    LOOP
        EXECUTE format('GRANT %s ON gap_page TO %s', granted.privilege_type,
            CASE granted.grantee WHEN 0 THEN 'PUBLIC' ELSE granted.grantee::regrole::text END);
    END LOOP;
END $$;
"""
"""See ``actorkit.journal.packed_gaps``. Each role gets the privileges that it has on ``gap``."""

REVISIONS: Final = (
    _REPLICATION,
    _FEATURES,
    _REMOVAL,
    _ARCHIVE,
    LINKS,
    DOMAINS,
    REMOVED_IDS,
    _GAP_PAGES,
)
"""Migrations that earlier releases can ignore. ``meta.revision`` counts them, and ``meta.schema`` stays as it is, so
nodes of those releases still start. A node runs them when it opens the journal if its role may, and works without them.
"""
