"""The built-in command with which retention stores the state of an entity with ``keep`` among its events.

It is a command, so that the state is ordered with every other call. ``sharding/retention/old_events.py`` uses it.
"""

from dataclasses import replace
from typing import Any, Final

from actorkit._base.serialization.signatures import Signature
from actorkit.journal.protocols import NewEvent
from actorkit.journal.records import STORED_STATE_TYPE
from actorkit.persistence.calls import Call, Handler
from actorkit.persistence.decision import current_decision
from actorkit.persistence.extension.stream_starts import StartsStream
from actorkit.persistence.handling.entity import Entity
from actorkit.persistence.kinds import COMMAND, Kind


def _store_state(actor: Any) -> tuple[bool, str]:
    """Return whether the state was stored, and the fault if it cannot be."""
    entity = actor.__entity__()
    entity_type = entity.entity_type
    # A record after a deletion would make the id exist again. After an undo, a dict may be in the wrong order.
    if entity.sequence in (entity.absent_at, entity.deleted_at) or entity.displaced:
        return False, ""
    try:
        payload, _ = entity_type.state_encoding.store(entity.state, "state")
    except Exception as error:  # noqa: BLE001 - a state's own code may raise anything
        return False, str(error) or repr(error)
    decision = current_decision()
    decision.events.append(NewEvent(STORED_STATE_TYPE, entity_type.record.event_version, payload))
    entity.sequence += 1
    decision.attach(StartsStream(entity.sequence, False, feature="deletion"))
    return True, ""


STORE_STATE: Final = Handler(COMMAND, Signature("keep", _store_state, {}), "(keep)", _store_state, is_housekeeping=True)


def _recover_first(entity: Entity, call: Call[Any]) -> bool:
    """End the activation, and leave the call at the head of the queue, so that no query sees the new state before."""
    call.handler = STORE_STATE
    entity.is_damaged = True
    return entity.handle(call)


STORE_RECOVERED_STATE: Final = replace(STORE_STATE, kind=Kind(name="command", writes=True), invoke=_recover_first)
"""Stores the state of a replay, for an entity that is too busy to be passivated."""
