"""Imports the modules that commands name: the user's own, and the capacity service that ships with actorkit."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from inspect import isclass
from pathlib import Path
from types import ModuleType
from typing import Final

from actorkit.journal.protocols import StoredForms
from actorkit.persistence.actor import PersistentActor
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.known_forms import modules_of
from actorkit.sharding.region import declared_types

__all__ = ["import_demo", "import_entity_class", "import_user_module"]

_DEMO: Final = "examples.capacity_service"
_PACKAGE: Final = Path(__file__).parent.parent
_DEMO_IN_WHEEL: Final = _PACKAGE / "_demo" / "capacity_service"
_DEMO_IN_CLONE: Final = _PACKAGE.parent / "examples" / "capacity_service"


def import_user_module(name: str) -> ModuleType:
    """Imports a module, looking in the current directory first, as ``python -m`` does."""
    if name.startswith(f"{_DEMO}.") and not Path(*name.split(".")).with_suffix(".py").exists():
        return import_demo(name.removeprefix(f"{_DEMO}."))
    if (directory := os.getcwd()) not in sys.path:
        sys.path.insert(0, directory)
    return import_module(name)


def import_entity_class(type: str, forms: StoredForms) -> EntityType | str:
    """Imports the class of an entity type from the module that the journal names. Returns it, or why that failed."""
    why = "the entity class is defined in a script. Move the class to an importable module"
    for module in modules_of(type, forms):
        try:
            members = vars(import_user_module(module)).values()
        except (Exception, SystemExit) as error:  # noqa: BLE001 - whatever that module does
            why = f"the entity class is in {module}, which cannot be imported from here: {error!r}"
            continue
        # The module's own class comes first, since other imported modules may use the same type name.
        found = (each.entity_type for each in members if isclass(each) and issubclass(each, PersistentActor))
        own = (each for each in found if each is not None and (each.name, each.cls.__module__) == (type, module))
        if (declared := next(own, None) or declared_types(()).get(type)) is not None:
            return declared
        why = f"{module} no longer defines the entity class"
    return why


def import_demo(module: str) -> ModuleType:
    """Imports a module of the capacity service without importing any package called ``examples``.

    The wheel keeps the service inside ``actorkit``, since ``examples`` is a name that users have too. The modules
    still get the names that they have in a clone, because journals record the module of each entity class.
    """
    if _DEMO not in sys.modules:
        directory = _DEMO_IN_WHEEL if _DEMO_IN_WHEEL.is_dir() else _DEMO_IN_CLONE
        spec = spec_from_file_location(_DEMO, directory / "__init__.py")
        assert spec is not None
        assert spec.loader is not None
        package = module_from_spec(spec)
        spec.loader.exec_module(package)
        sys.modules[_DEMO] = package
    return import_module(f"{_DEMO}.{module}")
