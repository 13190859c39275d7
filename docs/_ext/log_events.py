"""The log events that an alert or a guide names. log_events.toml lists them; the source gives levels and fields."""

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


def _in_module(tree: ast.Module) -> Iterator[tuple[str, str, set[str]]]:
    """Yield the name, the level and the fields of each call such as ``_log.warning("cluster.excluded", why=why)``."""
    for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call) and node.args):
        level = _level(call.func)
        name = _name(call.args[0])
        if level and name:
            yield name, level, {each.arg for each in call.keywords if each.arg not in (None, "exc_info")}


def in_the_source() -> dict[str, LogEvent]:
    events: dict[str, LogEvent] = defaultdict(LogEvent)
    for path in _PACKAGE.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if "log." in source and not path.is_relative_to(_PACKAGE / "testing"):
            for name, level, fields in _in_module(ast.parse(source)):
                events[name].levels.add(level)
                events[name].fields |= fields
    return dict(sorted(events.items()))


def meanings() -> dict[str, str]:
    groups = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return {f"{group}.{name}": text for group, texts in groups.items() for name, text in texts.items()}


def markdown() -> str:
    events, texts = in_the_source(), meanings()
    missing = sorted(texts.keys() - events.keys())
    if missing:
        raise ValueError(f"docs/_ext/log_events.toml lists {missing}, which no call of a logger names.")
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
