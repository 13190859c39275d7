"""The built-in command with which retention stores the state of an entity with ``keep`` among its events.

It is a command, so that the state is ordered with every other call. ``sharding/retention/old_events.py`` uses it.
"""

from typing import Any, Final

from actorkit._base.serialization.signatures import Signature
from actorkit.journal.protocols import NewEvent
from actorkit.journal.records import STORED_STATE_TYPE
from actorkit.persistence.calls import Handler
from actorkit.persistence.decision import current_decision
from actorkit.persistence.extension.stream_starts import StartsStream
from actorkit.persistence.kinds import COMMAND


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
    decision.attach(StartsStream(entity.sequence, False, feature="keep", fails_without_feature=True))
    return True, ""


STORE_STATE: Final = Handler(COMMAND, Signature("keep", _store_state, {}), "(keep)", _store_state, is_housekeeping=True)
