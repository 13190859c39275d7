"""Entities: how they are declared, serialized, activated, recovered and deduplicated.

`actor`, `commands`, `events` and `state` are the API, which `actorkit` exports. `entity` runs one active entity; start
reading there.
"""
