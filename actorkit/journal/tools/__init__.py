"""The work behind the ``actorkit journal`` commands.

- ``copying`` (copy), with ``copy_logs``, ``copy_outbox`` and ``copy_tables``.
- ``comparing`` (lag, diff), ``survey`` (verify) and ``usage`` (stats).
"""
