"""Every `Overloaded` names a setting that exists."""

import ast
from pathlib import Path

import msgspec

import actorkit
from actorkit import Overloaded, SystemSettings

SOURCES = {path: path.read_text(encoding="utf-8") for path in Path(actorkit.__file__).parent.rglob("*.py")}
TREES = {path: ast.parse(source) for path, source in SOURCES.items() if "Overloaded" in source}


def test_the_message_names_the_queue_the_limit_and_the_setting():
    error = Overloaded("the call queue of seat/a", limit=5, setting="PersistenceSettings.calls_max")
    assert all(part in str(error) for part in ("seat/a", "5", "PersistenceSettings.calls_max"))


def test_the_library_always_passes_a_setting():
    without = [
        f"{path.name}:{node.lineno}"
        for path, tree in TREES.items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Call)
        and getattr(node.func, "id", "") in ("Overloaded", "StashFull")
        and "setting" not in {keyword.arg for keyword in node.keywords}
    ]
    assert without == []


def test_the_settings_that_messages_name_exist():
    groups = {type(group).__name__: group for group in msgspec.structs.astuple(SystemSettings())}
    named = {
        tuple(node.value.split("."))
        for tree in TREES.values()
        for node in ast.walk(tree)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    }
    named = {name for name in named if len(name) == 2 and name[0] in groups}
    assert len(named) > 10
    assert [(group, field) for group, field in named if not hasattr(groups[group], field)] == []
