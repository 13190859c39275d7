"""The bookkeeping, names and SQL views in the projections' database. Start reading at ``versions``.

- ``engine``: opens the database. ``kept``: the bookkeeping tables. ``migrations``: their numbered changes.
- ``versions``: a version's record and phases. ``records``: stores it. ``earlier_releases``: converts theirs.
- ``progress``: a version's cursors. ``skipping``: the events and fields that it has passed unread.
- ``names``, ``postgres_names``: the names of a version's objects. ``isolation``: keeps versions apart.
- ``views``, ``postgres_views``: show one version to readers. ``json_columns``: reads the columns of release 0.1.1.
- ``renaming``: points the SQL of a ``Projection`` at the version that it runs as.
- ``admin``: rebuilds, accepts or drops a version.
"""
