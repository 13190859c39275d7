"""The log events that an alert or a guide names. log_events.toml lists them; the source gives levels and fields."""

from __future__ import annotations

import ast
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from docs._ext.library import table

_PACKAGE = Path(__file__).parents[2] / "actorkit"
_NAME = re.compile(r"(?!actorkit\.)[a-z]+\.[a-z_]+")
_LEVELS = ("debug", "info", "warning", "error", "critical")


@dataclass
class LogEvent:
    levels: set[str] = field(default_factory=set)
    fields: set[str] = field(default_factory=set)


def _level(node: ast.AST) -> str | None:
    """Return the level if the node is a method such as ``_log.warning``."""
    if isinstance(node, ast.Attribute) and ast.unparse(node.value).endswith(("_log", ".log")):
        return "error" if node.attr == "exception" else node.attr if node.attr in _LEVELS else None
    return None


def _name(node: ast.expr) -> str | None:
    """Return the event name that a string literal spells."""
    if isinstance(node, ast.Constant) and _NAME.fullmatch(str(node.value)):
        return str(node.value)
    return None


def _in_module(tree: ast.Module) -> Iterator[tuple[str, set[str], set[str]]]:
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call) and node.args]
    for function in (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)):
        # A function may choose the level first: `write = _log.info if ... else _log.warning`.
        chosen: dict[str, set[str]] = defaultdict(set)
        for node in ast.walk(function):
            if isinstance(node, ast.Assign):
                chosen[ast.unparse(node.targets[0])].update(filter(None, map(_level, ast.walk(node.value))))
        for call in (node for node in ast.walk(function) if isinstance(node, ast.Call) and node.args):
            if not (levels := {level} if (level := _level(call.func)) else chosen.get(ast.unparse(call.func))):
                continue
            names = [call.args[0]]
            if isinstance(call.args[0], ast.Name):
                # The function's callers name the event.
                callers = (each for each in calls if ast.unparse(each.func).rpartition(".")[2] == function.name)
                names = [argument for caller in callers for argument in caller.args]
            fields = {each.arg for each in call.keywords if each.arg not in (None, "exc_info")}
            for name in filter(None, map(_name, names)):
                yield name, levels, fields


def in_the_source() -> dict[str, LogEvent]:
    events: dict[str, LogEvent] = defaultdict(LogEvent)
    for path in _PACKAGE.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if "log." in source and not path.is_relative_to(_PACKAGE / "testing"):
            for name, levels, fields in _in_module(ast.parse(source)):
                events[name].levels |= levels
                events[name].fields |= fields
    return dict(sorted(events.items()))


def meanings() -> dict[str, str]:
    groups = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return {f"{group}.{name}": text for group, texts in groups.items() for name, text in texts.items()}


def markdown() -> str:
    events, texts = in_the_source(), meanings()
    missing = sorted(texts.keys() - events.keys())
    if missing:
        raise ValueError(f"docs/_ext/log_events.toml lists {missing}, which the source never logs. Remove them there.")
    rows = [
        (
            f"`{name}`",
            ", ".join(level for level in _LEVELS if level in events[name].levels),
            ", ".join(f"`{each}`" for each in sorted(events[name].fields)),
            texts[name],
        )
        for name in sorted(texts)
    ]
    return table(("Event", "Level", "Fields", "Meaning"), rows)
