"""The PostgreSQL client that the journal, projections and the vault share. Start with ``pool``.

From the bottom:

- ``dsn`` recognizes a PostgreSQL URL, and is the only module that may be imported without the ``postgres`` extra.
- ``address`` parses a URL, and ``settings`` names the time limits that a caller must supply.
- ``driver`` wraps asyncpg, and ``tls`` adds the TLS parameters that asyncpg lacks.
- ``session`` is one connection, direct or through a pooler. ``packed`` sends array parameters in binary form.
- ``servers`` chooses the primary among a URL's hosts, by the rules in ``succession``. For a journal, it also detects
  a fail-over or a restore, and raises the shards' epochs before the first write to the new server.
- ``pool`` shares sessions, and ``engine`` offers a pool as an SQLAlchemy engine.
- ``advertising`` finds the address by which this machine reaches the server.
"""
