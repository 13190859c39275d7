"""A node: joins the parts of actorkit into one ``ActorSystem``. Start reading at ``system``.

- ``system``: ``ActorSystem``. ``config``: ``SystemSettings``.
- ``assembly``: builds the parts, and starts and stops them. ``clustering``: connects them to the cluster.
- ``built_in``: the entity types that actorkit declares itself.
- ``client``: the synchronous ``Client``. ``bulk``: many calls at once, and retries.
- ``admin``: the queries and actions that the command line and the ``console`` share.
- ``diff``: compares two revisions of a program on a journal.
"""
