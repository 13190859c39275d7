"""Keeps the module paths of 0.4.0 importable. The service itself does not use them."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any, Final, cast

_PREFIX: Final = "examples.capacity_service."
_PACKAGES: Final = ("http", "replay")
MOVED: Final = {
    "bookings": "replay.bookings",
    "command_line": "process.command_line",
    "deprecated": "http.deprecated",
    "files": "process.files",
    "hints": "http.hints",
    "http": "http.routes",
    "invariants": "checks.invariants",
    "local_cluster": "process.local_cluster",
    "model": "checks.model",
    "node": "process.node",
    "openapi": "http.openapi",
    "page": "http.page",
    "page_access": "http.page_access",
    "program": "process.program",
    "replay": "replay.command",
    "replay_client": "replay.client",
    "replay_driver": "replay.driver",
    "replay_reads": "replay.reads",
    "requests": "http.requests",
    "settings": "process.settings",
    "streams": "http.streams",
    "times": "http.times",
    "tokens": "http.tokens",
}


def moved_names(old: str) -> Callable[[str], object]:
    """Return the ``__getattr__`` of the module ``old``, which warns and looks in the module's new place."""
    short = old.removeprefix(_PREFIX)
    new = _PREFIX + MOVED[short]

    def get(name: str) -> object:
        if name == "__all__":
            names = vars(import_module(new))
            return names.get("__all__") or [each for each in names if not each.startswith("_")]
        # Python asks a package for a submodule before it imports one.
        if name.startswith("_") or (short in _PACKAGES and find_spec(f"{old}.{name}")):
            raise AttributeError(f"module {old!r} has no attribute {name!r}")
        value = getattr(import_module(new), name)
        warnings.warn(f"{old}.{name} is deprecated since 0.5.0: use {new}.{name}", DeprecationWarning, stacklevel=2)
        return value

    return get


class MovedModuleFinder:
    """Finds and loads the modules in ``MOVED``. It comes last in ``sys.meta_path``, so a real module wins."""

    def find_spec(self, fullname: str, path: object, target: object = None, /) -> ModuleSpec | None:
        if fullname.startswith(_PREFIX) and fullname.removeprefix(_PREFIX) in MOVED:
            return ModuleSpec(fullname, cast("Any", self))
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        """Leave the creation of the module to the import system."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = moved_names(module.__name__)
