"""Lets a test take a package away from a module that imports it lazily."""

import ast
import inspect
import sys
from types import ModuleType

import pytest


def uninstall(monkeypatch: pytest.MonkeyPatch, package: str, *, used_by: ModuleType) -> None:
    """Make ``package`` fail to import. ``used_by`` forgets its lazy imports, which earlier tests may have resolved."""
    monkeypatch.setitem(sys.modules, package, None)
    statements = [each for each in ast.parse(inspect.getsource(used_by)).body if getattr(each, "is_lazy", False)]
    unresolved = {"__name__": used_by.__name__}
    exec(compile(ast.Module(statements), used_by.__name__, "exec"), unresolved)
    for name, value in unresolved.items():
        if not name.startswith("__"):
            monkeypatch.setitem(vars(used_by), name, value)
