"""The settings reference: every class whose name ends in ``Settings``, with the docstrings of its fields."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import itertools
from collections.abc import Iterator
from typing import Any

import msgspec

import actorkit
from actorkit.cli.member_config import setting_groups
from actorkit.http import ApiSettings
from docs._ext.library import prose, summary, table


def _is_settings(cls: object) -> bool:
    has_fields = inspect.isclass(cls) and (issubclass(cls, msgspec.Struct) or dataclasses.is_dataclass(cls))
    return has_fields and cls.__name__.endswith("Settings") and cls.__module__.startswith("actorkit.")


def _fields(cls: type) -> Iterator[tuple[str, str, str]]:
    """Yields the name, the default as it is written, and the docstring."""
    [definition] = ast.parse(inspect.getsource(cls)).body
    for statement, following in itertools.zip_longest(definition.body, definition.body[1:]):
        if isinstance(statement, ast.AnnAssign):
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


def _sections(cls: type, path: str, key: str, seen: set[type]) -> Iterator[str]:
    if cls in seen:
        return
    seen.add(cls)
    rows, nested = [], []
    for name, written, text in _fields(cls):
        default = _default(cls, name)
        if _is_settings(type(default)):
            nested.append((type(default), f"{path or cls.__name__}.{name}", f"{key}.{name}".lstrip(".")))
            text = f"{prose(text)} See [{type(default).__name__}](#{type(default).__name__.lower()}).".lstrip()
        else:
            text = prose(text)
        rows.append((f"`{name}`", shown(name, default) if written else "required", text))
    module = "actorkit" if cls.__name__ in actorkit.__all__ else cls.__module__.removesuffix(".settings")
    place = f" It is the value of `{path}`." if path else ""
    if key:
        place += f" In the file, its table is `[{key}]`."
    yield f"## {cls.__name__}\n\n{prose(summary(cls))}\n\nImport it from `{module}`.{place}"
    yield table(("Setting", "Default", "Meaning"), rows)
    for each, its_path, its_key in nested:
        yield from _sections(each, its_path, its_key, seen)


def markdown() -> str:
    seen: set[type] = set()
    parts = []
    for key, group in setting_groups(with_projection=True):
        parts += _sections(type(group), "", ".".join(key), seen)
    parts += _sections(ApiSettings, "", "", seen)
    return "\n\n".join(parts)
