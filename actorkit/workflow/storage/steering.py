"""Locks out the releases that would misread requests, pauses, forks and changed limits."""

from __future__ import annotations

from typing import Any, Final

from actorkit.persistence.actor import PersistentActor
from actorkit.persistence.decision import current_decision
from actorkit.persistence.extension.attachments import Attachment
from actorkit.persistence.handling.entity import entity_of


class _Steering(Attachment, frozen=True):
    """A class of its own, so that the attachment of another feature does not replace it."""


_STEERING: Final = _Steering(feature="steering", fails_without_feature=True)


def require_steering(actor: PersistentActor[Any, Any]) -> bool:
    """Make the current command, which must emit an event, fail while a node of 0.2.0 or earlier is running.

    Return False if the journal feature is still off. The command's events are then discarded, and its handler runs
    again once the feature is on. So it must not change anything but its entity.
    """
    current_decision().attach(_STEERING)
    return entity_of(actor).services.features.is_on("steering")
