"""Rules for the source code that ruff and import-linter cannot express."""

from __future__ import annotations

import ast
import configparser
from collections.abc import Iterator
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[2]

IMPURE_CALLS = {"open", "input", "print", "datetime.now", "datetime.utcnow", "datetime.today", "date.today"}
IMPURE_CALLS |= {f"{module}uuid{version}" for module in ("", "uuid.") for version in (1, 4)}
"""I/O, clocks and randomness that need no import, or come from a module that also has harmless types."""


def test_protocol_logic_calls_nothing_impure() -> None:
    contracts = configparser.ConfigParser()
    contracts.read(PROJECT / ".importlinter")
    found = []
    for module in contracts["importlinter:contract:pure"]["source_modules"].split():
        path = PROJECT / module.replace(".", "/")
        for file in sorted(path.rglob("*.py")) if path.is_dir() else [path.with_suffix(".py")]:
            found += [
                f"{file.relative_to(PROJECT)}:{node.lineno} calls {ast.unparse(node.func)}"
                for node in ast.walk(ast.parse(file.read_text()))
                if isinstance(node, ast.Call) and ast.unparse(node.func) in IMPURE_CALLS and file.stem != "__main__"
            ]
    assert found == []


DOCUMENTED = {"_getframe", "_get_running_loop", "_set_running_loop", "_enter_task", "_leave_task"}
"""Names of the standard library that are for everybody, whatever they look like."""
MAY_BE_DERIVED_FROM = {"ClientWebSocketResponse"}
"""Of aiohttp, aiosqlite and asyncpg: there is a parameter for such a class."""


def private_names(module: ast.Module) -> Iterator[str]:
    """Names with one underscore that are asked of something other than ``self``, ``cls`` or a module of our own."""
    for node in ast.walk(module):
        name = ""
        if isinstance(node, ast.ImportFrom) and (node.module or "").split(".")[0] not in ("actorkit", "examples"):
            name = next((alias.name for alias in node.names if alias.name.startswith("_")), "")
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("getattr", "hasattr", "setattr", "delattr"):
            asked = node.args[1]
            name = str(asked.value) if isinstance(asked, ast.Constant) else ""
        if name.startswith("_") and not name.startswith("__") and name not in DOCUMENTED:
            yield f"line {node.lineno}: {name}"


SOURCES = [path for part in ("actorkit", "examples") for path in sorted((PROJECT / part).rglob("*.py"))]


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: str(path.relative_to(PROJECT)))
def test_no_private_name_of_a_library_is_used(path: Path) -> None:
    source = path.read_text()
    # Attributes are looked at by ruff (SLF001), but for lines that are excepted from it.
    excepted = [
        line for line in source.splitlines() if "SLF001" in line and not any(name in line for name in DOCUMENTED)
    ]
    assert [*private_names(ast.parse(source)), *excepted] == []


def test_no_protocol_or_parser_of_a_library_is_derived_from() -> None:
    for path in SOURCES:
        imported = {
            alias.asname or alias.name
            for node in ast.walk(ast.parse(path.read_text()))
            if isinstance(node, ast.ImportFrom)
            and (node.module or "").split(".")[0] in ("aiohttp", "aiosqlite", "asyncpg")
            for alias in node.names
        } | {"aiohttp", "web"}
        for node in ast.walk(ast.parse(path.read_text())):
            for base in node.bases if isinstance(node, ast.ClassDef) else ():
                text = ast.unparse(base)
                assert text.split(".")[0] not in imported or text.split(".")[-1] in MAY_BE_DERIVED_FROM, (
                    f"{path}: {text}"
                )
