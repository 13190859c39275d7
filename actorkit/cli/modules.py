"""Imports the modules that commands name: the user's own, and the capacity service that ships with actorkit."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Final

__all__ = ["import_demo", "import_user_module"]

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
