"""The entity types of schedules and limits. They are imported on first use, so other programs do not pay for them."""

from __future__ import annotations

from importlib import import_module
from typing import Final

from actorkit.persistence.declaration import EntityType, entity_type_of

__all__ = ["BUILT_IN", "built_in_type"]

BUILT_IN: Final = {
    "actorkit.debounce": ("actorkit.limits.debounce", "Debouncer"),
    "actorkit.limit": ("actorkit.limits.entity", "LimitEntity"),
    "actorkit.schedule": ("actorkit.schedules.schedule", "Schedule"),
    "actorkit.schedules": ("actorkit.schedules.declared", "Catalog"),
}
"""The module and the class of each type. Every node serves them, whatever its program imports."""


def built_in_type(name: str) -> EntityType:
    module, cls = BUILT_IN[name]
    return entity_type_of(getattr(import_module(module), cls))
