"""Every exported name exists and is documented."""

import ast
import importlib
import inspect
import pkgutil
from collections import Counter
from pathlib import Path
from types import ModuleType

import actorkit
from tests.compatibility.inventory import PUBLIC_MODULES


def modules() -> list[ModuleType]:
    found = pkgutil.walk_packages(actorkit.__path__, "actorkit.")
    return [actorkit, *(importlib.import_module(each.name) for each in found)]


def exported(module: ModuleType) -> list[str]:
    return list(vars(module).get("__all__", []))


def source(module: ModuleType) -> ast.Module:
    assert module.__file__ is not None
    return ast.parse(Path(module.__file__).read_text())


def documented(module: ModuleType, name: str) -> bool:
    """A class or function by its own docstring, anything else by the string after its assignment, wherever that is."""
    value = getattr(module, name)
    if inspect.isclass(value) or inspect.isroutine(value):
        return bool(value.__doc__)
    tree = source(module)
    for node in tree.body:
        if isinstance(node, ast.ImportFrom) and node.module and name in {alias.name for alias in node.names}:
            return documented(importlib.import_module(node.module), name)
    for node, following in zip(tree.body, tree.body[1:], strict=False):
        targets = node.targets if isinstance(node, ast.Assign) else [getattr(node, "target", None)]
        if any(isinstance(target, ast.Name) and target.id == name for target in targets):
            return isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
    return False


def test_every_exported_name_exists_and_is_listed_once() -> None:
    wrong = [
        f"{module.__name__}.{name}"
        for module in modules()
        for name, count in Counter(exported(module)).items()
        if count > 1 or not hasattr(module, name)
    ]
    assert wrong == []


def test_only_public_modules_list_their_exports() -> None:
    # The manual documents the Kafka sink in a guide, outside the API reference.
    public = {*PUBLIC_MODULES, "actorkit.projection.kafka"}
    assert {module.__name__ for module in modules() if "__all__" in vars(module)} == public


def test_every_public_name_of_a_package_is_documented() -> None:
    packages = [module for module in modules() if hasattr(module, "__path__")]
    assert [
        f"{each.__name__}.{name}" for each in packages for name in exported(each) if not documented(each, name)
    ] == []


def test_every_module_says_what_it_is_for() -> None:
    assert [module.__name__ for module in modules() if not (module.__doc__ or "").strip() and source(module).body] == []


def test_the_package_exports_what_a_user_begins_with() -> None:
    assert {"ActorSystem", "PersistentActor", "Rejected", "command", "query"} <= set(exported(actorkit))
