"""Old names in modules that still exist, and modules that no longer exist.

An old name resolves to its object with a warning, or raises an ``ImportError`` that names the replacement.
"""

from __future__ import annotations

import pkgutil
import sys
from collections.abc import Mapping, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NamedTuple

from actorkit._compat.warning import deprecated, removed

__all__ = ["Gone", "Old", "OldModules", "add_old_names"]


class Old(NamedTuple):
    """A deprecated name. ``target`` is its object, as ``module:name``."""

    target: str
    advice: str = ""


class Gone(NamedTuple):
    """A name or module that could not be kept."""

    advice: str


def add_old_names(module: ModuleType, names: Mapping[str, Old | Gone]) -> None:
    """Give a module a ``__getattr__`` that serves these names, ahead of any that it has already."""
    following = vars(module).get("__getattr__")

    def old_name(name: str) -> Any:
        entry, path = names.get(name), f"{module.__name__}.{name}"
        if isinstance(entry, Gone):
            # "from module import name" would replace the message of an AttributeError.
            raise ImportError(removed(path, entry.advice), name=module.__name__)
        if entry is not None:
            deprecated(path, entry.advice or f"use {entry.target.replace(':', '.')}")
            return pkgutil.resolve_name(entry.target)
        if following is not None:
            return following(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}", name=name, obj=module)

    vars(module)["__getattr__"] = old_name


class OldModules(MetaPathFinder, Loader):
    """Imports modules that no longer exist. It comes last in ``sys.meta_path``, so real modules always win."""

    def __init__(self, modules: Mapping[str, Mapping[str, Old | Gone] | Gone]) -> None:
        self._modules = modules

    def install(self) -> None:
        sys.meta_path.append(self)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in self._modules else None

    def exec_module(self, module: ModuleType) -> None:
        names = self._modules[module.__name__]
        if isinstance(names, Gone):
            # "from package import module" would replace the message of a ModuleNotFoundError.
            raise ImportError(removed(f"The module {module.__name__}", names.advice), name=module.__name__)
        vars(module)["__all__"] = [name for name, entry in names.items() if isinstance(entry, Old)]
        add_old_names(module, names)
