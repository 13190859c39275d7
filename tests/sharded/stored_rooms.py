"""Lists the stored rooms. Old releases run ``rooms``, so that module imports nothing private."""

from actorkit._node.admin.entities import find_entities


async def stored_ids(system):
    return [row.id for row in await find_entities(system.store, "Room.state", limit=100)]
