"""The settings reference: the settings that a guide names with their docstrings, and the others in one line each."""

import ast
import dataclasses
import inspect
import itertools
import re
from collections.abc import Iterator
from typing import Any

import msgspec

import actorkit
from actorkit.cli.member_config import setting_groups
from actorkit.http import ApiSettings
from docs._ext.library import prose, summary, table

STABLE = {
    "ActorSettings": "supervision",
    "ApiSettings": """
        body_max_bytes ignore_unknown_fields stream_lifetime_s streams_max user_streams_max values_max
    """,
    "ClusterSettings": "lease_s",
    "PersistenceSettings": "clocks_differ_max_s deadline_default_s keys_max keys_window_s",
    "ProjectionSettings": "stop_timeout_s tell_at_once",
    "ReadModelSettings": "subscribers_max waiting_max",
    "RemotingSettings": "idle_timeout_s",
    "ShardedSettings": "drain_timeout_s",
    "ShardingSettings": "deliveries_max entities_max entities_max_bytes lane_max_messages passivate_after_s shed_load",
    "WorkflowSettings": "pools requests_max stop_timeout_s threads_max",
}
"""The settings that a guide, an example or "The ten that matter" names. All others are listed under "Tuning"."""

_TUNING = (
    "Change one of these only if an error names it, or a measurement tells you to. They may be renamed or removed in "
    "any release, and their defaults may change. Your editor shows more about each, from its docstring."
)
_HEAD = ("Setting", "Default", "Meaning")
_Row = tuple[str, str, str]


def _is_settings(cls: object) -> bool:
    has_fields = inspect.isclass(cls) and (issubclass(cls, msgspec.Struct) or dataclasses.is_dataclass(cls))
    return has_fields and cls.__name__.endswith("Settings") and cls.__module__.startswith("actorkit.")


def _fields(cls: type) -> Iterator[tuple[str, str, str]]:
    """Yields the name, the default as it is written, and the docstring."""
    [definition] = ast.parse(inspect.getsource(cls)).body
    for statement, following in itertools.zip_longest(definition.body, definition.body[1:]):
        if isinstance(statement, ast.AnnAssign) and not ast.unparse(statement.annotation).startswith("ClassVar"):
            text = following.value.value if isinstance(following, ast.Expr) else ""
            yield statement.target.id, "" if statement.value is None else ast.unparse(statement.value), text


def _default(cls: type, name: str) -> Any:
    fields = msgspec.structs.fields(cls) if issubclass(cls, msgspec.Struct) else dataclasses.fields(cls)
    [field] = [each for each in fields if each.name == name]
    return field.default_factory() if callable(field.default_factory) else field.default


def shown(name: str, value: object) -> str:
    if isinstance(value, int) and "bytes" in name:
        for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB")):
            if value and value % (1 << shift) == 0:
                return f"{value >> shift} {unit}"
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, bool | str | tuple | None):
        return f"`{value!r}`"
    return f"{value:,}" if isinstance(value, int | float) else f"`{type(value).__name__}()`"


def _one_line(text: str) -> str:
    """Return the first sentence of a setting's description, and the rules that its value must follow."""
    first, *others = re.split(r"(?<=\.) (?=[A-Z`])", text)
    rules = [each for each in others if each.startswith(("Keep ", "Use ", "At most ", "It must ", "The value must "))]
    return " ".join([first, *rules])


def _groups(cls: type, key: str) -> Iterator[tuple[type, str]]:
    """Yield a class of settings and those inside it, each with its table in the file."""
    yield cls, key
    for name, _, _ in _fields(cls):
        inner = type(_default(cls, name))
        if _is_settings(inner):
            yield from _groups(inner, f"{key}.{name}".lstrip("."))


def _rows(cls: type) -> tuple[list[_Row], list[_Row]]:
    """Return the rows for the section of a class, and those for "Tuning"."""
    stable = []
    tuning = []
    for name, written, text in _fields(cls):
        default = _default(cls, name)
        value = shown(name, default) if written else "required"
        if _is_settings(type(default)):
            group = type(default).__name__
            stable.append((f"`{name}`", f"[{value}](#{group.lower()})", prose(text)))
        elif name in STABLE.get(cls.__name__, "").split():
            stable.append((f"`{name}`", value, prose(text)))
        else:
            tuning.append((f"`{cls.__name__}.{name}`", value, _one_line(prose(text))))
    return stable, tuning


def _introduction(cls: type, key: str) -> str:
    sentences = [prose(summary(cls))]
    if cls.__name__ not in actorkit.__all__:
        sentences.append(f"Import it from `{cls.__module__.removesuffix('.settings')}`.")
    if key:
        sentences.append(f"Its table in the file is `[{key}]`.")
    return " ".join(sentences)


def markdown() -> str:
    roots = [(type(group), ".".join(key)) for key, group in setting_groups(with_projection=True)]
    keys: dict[type, str] = {}
    for root, root_key in [*roots, (ApiSettings, "")]:
        for cls, key in _groups(root, root_key):
            keys.setdefault(cls, key)
    parts = []
    tuning = []
    for cls, key in keys.items():
        stable, others = _rows(cls)
        tuning += others
        parts += [f"## {cls.__name__}", _introduction(cls, key)]
        if stable:
            parts.append(table(_HEAD, stable))
        else:
            parts.append("Its settings are under [Tuning](#tuning).")
    return "\n\n".join([*parts, "## Tuning", _TUNING, table(_HEAD, tuning)])
