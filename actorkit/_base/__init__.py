"""What all parts of actorkit share. This package knows neither the journal nor entities.

- ``ids``: the ids of entities, nodes and requests. ``write_tokens``: the positions of a caller's writes.
- ``serialization``: encodes users' values, and compares their schemas.
- ``postgres``: the PostgreSQL client.
- ``program``: the declarations that the process has imported. ``process``: its event loop and signals.
- ``spans``: the interface to a tracer.
"""
