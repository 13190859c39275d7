"""The bookkeeping, names and SQL views in the projections' database. Start reading at ``kept``.

- ``engine``: opens the database. ``kept``: the bookkeeping tables. ``migrations``: their numbered changes.
- ``progress``: a version's cursors and state. ``skipping``: the events and fields that it has passed unread.
- ``names``, ``postgres_names``: the names of a version's objects. ``isolation``: keeps versions apart.
- ``views``, ``postgres_views``: show one version to readers. ``json_columns``: reads the columns of release 0.1.1.
- ``admin``: rebuilds, accepts or drops a version.
"""
