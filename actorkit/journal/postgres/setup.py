"""Creates, checks and upgrades the tables of a journal. Each method runs inside the caller's transaction."""

from __future__ import annotations

import os
from typing import Final

import structlog

from actorkit._postgres.driver import Connection, asyncpg, identifier
from actorkit.errors import ConfigurationError
from actorkit.journal.features import FEATURES_OFFSET, Heartbeats, check_stopped, features_in, meta_name
from actorkit.journal.postgres.migrations import REVISIONS, STEPS
from actorkit.journal.postgres.schema import FUNCTIONS, NAMES
from actorkit.journal.protocols import Feature

__all__ = ["Setup"]

_log = structlog.get_logger("actorkit.journal")

_SERVER_OLDEST: Final = 14
_SECRET_BYTES: Final = 32
_REVISIONS_FOR_FEATURES: Final = 6
"""Features work without the later revisions, so a role that cannot run those keeps what it has."""
_REVISIONS_FOR_PACKING: Final = 8
_MAY_CREATE: Final = """
    SELECT CASE WHEN to_regnamespace($1) IS NULL THEN has_database_privilege(current_database(), 'CREATE')
        ELSE has_schema_privilege(to_regnamespace($1), 'CREATE') END"""
_OURS: Final = "relnamespace = to_regnamespace($1) AND relname = ANY($2::text[])"
_MAY_NOT: Final = f"""
    SELECT privilege || ' on ' || relname FROM pg_class, unnest($3::text[]) AS privilege
        WHERE {_OURS} AND NOT has_table_privilege(oid, privilege)
    UNION ALL SELECT 'EXECUTE on ' || proname FROM pg_proc WHERE pronamespace = to_regnamespace($1)
        AND proname = ANY($2::text[]) AND 'INSERT' = ANY($3) AND NOT has_function_privilege(oid, 'EXECUTE')
    LIMIT 5"""  # noqa: S608 - our own constants
_UNLOGGED: Final = f"SELECT relname FROM pg_class WHERE {_OURS} AND relpersistence <> 'p'"  # noqa: S608
_TAKEN: Final = f"SELECT relname FROM pg_class WHERE {_OURS} ORDER BY relname"  # noqa: S608
_OWNS: Final = "SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = 'meta'::regclass"
_SET_META: Final = "INSERT INTO meta VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET value = excluded.value"


class Setup:
    """The tables of one schema."""

    def __init__(self, connection: Connection, place: str, schema: str) -> None:
        self._connection = connection
        self._place = place
        self._schema = schema
        self._quoted = identifier(schema)

    async def find(self) -> bool:
        """True if there is a journal. Waits for another process that is creating or upgrading it."""
        connection = self._connection
        if connection.get_server_version().major < _SERVER_OLDEST:
            raise ConfigurationError(
                f"The server at {self._place} is too old. PostgreSQL {_SERVER_OLDEST} or newer is needed."
            )
        await connection.execute("SELECT pg_advisory_xact_lock(hashtext($1))", f"actorkit {self._schema}")
        # By to_regclass, which fails without the privilege to use the schema.
        await connection.execute("SELECT to_regclass($1)", f"{self._quoted}.meta")
        return {"meta", "shard", "record"} <= {row[0] for row in await connection.fetch(_TAKEN, self._quoted, NAMES)}

    async def create(self, shards: int) -> None:
        connection = self._connection
        if not await connection.fetchval(_MAY_CREATE, self._quoted):
            raise ConfigurationError(
                f"{self._place} has no journal in {self._schema}, and the role {await self._role()} may not create "
                "one. Run `actorkit journal init` with a role that has the CREATE privilege."
            )
        # A role that may not create schemas may have been given one.
        if not await connection.fetchval("SELECT to_regnamespace($1) IS NOT NULL", self._quoted):
            await connection.execute(f"CREATE SCHEMA {self._quoted}")
        try:
            await connection.execute("".join((*STEPS, *REVISIONS, FUNCTIONS)))
        except (asyncpg.DuplicateTableError, asyncpg.DuplicateObjectError, asyncpg.DuplicateFunctionError) as error:
            raise ConfigurationError(
                f"The journal cannot be created in the schema {self._schema} of {self._place}: {error}. Give it a "
                "schema of its own with ?schema=name."
            ) from error
        await connection.execute(f"""
            INSERT INTO meta VALUES ('schema', {len(STEPS)}), ('revision', {len(REVISIONS)}), ('shards', {shards}),
                ('generation', 1), ('joined', 0), ('packs_gaps', 1);
            INSERT INTO shard SELECT n, 0, 0 FROM generate_series(0, {shards - 1}) AS n;
            INSERT INTO lease SELECT n, 0, '' FROM generate_series(0, {shards - 1}) AS n""")  # noqa: S608 - numbers
        await connection.execute("INSERT INTO secret VALUES ($1)", os.urandom(_SECRET_BYTES))

    async def check(self, *, read_only: bool) -> dict[str, int]:
        """Returns ``meta``. Raises ``ConfigurationError`` if this program cannot use the journal in this role."""
        connection, place, schema = self._connection, self._place, self._schema
        needed = ["SELECT"] if read_only else ["SELECT", "INSERT", "UPDATE", "DELETE"]
        if missing := await connection.fetch(_MAY_NOT, self._quoted, NAMES, needed):
            raise ConfigurationError(
                f"At {place}, the role {await self._role()} lacks {', '.join(row[0] for row in missing)} in {schema}. "
                f"Grant it {', '.join(needed)} on all tables of the schema, and EXECUTE on its functions."
            )
        meta = await self._meta()
        if meta["schema"] < len(STEPS):
            raise ConfigurationError(
                f"{place} has version {meta['schema']} of the journal in {schema}, and this program needs "
                f"{len(STEPS)}. Run `actorkit journal upgrade` with this URL. Running nodes are not interrupted."
            )
        if unlogged := await connection.fetchval(_UNLOGGED, self._quoted, NAMES):
            raise ConfigurationError(
                f"At {place}, a crash would empty the unlogged table {unlogged} of {schema}. Run ALTER TABLE ... SET "
                "LOGGED on it."
            )
        for setting in ("fsync", "full_page_writes"):
            if await connection.fetchval("SELECT current_setting($1)", setting) == "off":
                hint = (
                    f"The server runs with {setting}=off, so a power cut can lose data unless its storage prevents "
                    "that."
                )
                _log.warning("journal.not_durable", place=place, hint=hint)
        return meta

    async def upgrade(self) -> None:
        """Runs the missing migrations."""
        meta, connection = await self._meta(), self._connection
        version, revision = meta["schema"], meta.get("revision", 0)
        if version < len(STEPS) or revision < len(REVISIONS):
            await connection.execute("".join((*STEPS[version:], *REVISIONS[revision:], FUNCTIONS)))
            await connection.execute("UPDATE meta SET value = value + $1 WHERE name = 'schema'", len(STEPS) - version)
            await connection.execute(_SET_META, "revision", max(revision, len(REVISIONS)))

    async def mark(self, feature: Feature, stopped: Heartbeats) -> int:
        """Marks the journal as using a feature, after running the missing revisions. Returns the revision."""
        connection = self._connection
        await self.find()
        meta = await self._meta()
        revision = await self.try_to_revise(meta.get("revision", 0))
        if revision < (_REVISIONS_FOR_PACKING if feature == "packing" else _REVISIONS_FOR_FEATURES):
            raise ConfigurationError(
                f"{self._place} cannot use {feature} until its tables are upgraded. Run `actorkit journal upgrade` as "
                "the owner of the tables, then try again."
            )
        if meta_name(feature) not in meta:
            # These locks make nodes wait that are joining or sending a heartbeat. The trigger then sees the mark.
            await connection.execute("SELECT FROM meta WHERE name = 'joined' FOR UPDATE")
            members = await connection.fetch("SELECT member, beats, record FROM member ORDER BY member FOR UPDATE")
            check_stopped(feature, [(name.decode(), beats, record) for name, beats, record in members], stopped)
            await connection.execute(_SET_META, meta_name(feature), 1)
            await connection.execute(_SET_META, "schema", FEATURES_OFFSET + meta["schema"])
        return revision

    async def try_to_revise(self, revision: int) -> int:
        """Runs the missing revisions if the role may and nothing is in the way. Returns the journal's revision."""
        if revision >= len(REVISIONS):
            return revision
        why = "the role does not own the tables"
        if await self._connection.fetchval(_OWNS):
            try:
                async with self._connection.transaction():
                    # Running nodes queue up behind a lock that is waited for.
                    await self._connection.execute("SET LOCAL lock_timeout = '500ms'")
                    await self.upgrade()
                return len(REVISIONS)
            except asyncpg.PostgresError as error:
                why = str(error)
        hint = (
            "The journal works without this revision. To apply it, run `actorkit journal upgrade` as the owner of the "
            "tables."
        )
        _log.warning("journal.upgrade_pending", place=self._place, why=why, hint=hint)
        return revision

    async def _meta(self) -> dict[str, int]:
        meta: dict[str, int] = dict(await self._connection.fetch("SELECT name, value FROM meta"))
        meta["schema"] %= FEATURES_OFFSET
        features_in(self._place, meta)
        if meta["schema"] > len(STEPS):
            raise ConfigurationError(
                f"{self._place} has version {meta['schema']} of the journal in {self._schema}, and this program knows "
                f"only {len(STEPS)}. Install the newer version of actorkit that upgraded it."
            )
        return meta

    async def _role(self) -> str:
        return str(await self._connection.fetchval("SELECT current_user"))
