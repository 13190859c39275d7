"""Rules for the source code that ruff and import-linter cannot express."""

import ast
import configparser
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.thorough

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
        files = sorted(path.rglob("*.py")) if path.is_dir() else [path.with_suffix(".py")]
        for file in files:
            if file.parent.name in ("erasure", "user_code"):  # .importlinter exempts them too
                continue
            text = file.read_text()
            if not any(f"{name}(" in text for name in IMPURE_CALLS):
                continue
            found += [
                f"{file.relative_to(PROJECT)}:{node.lineno} calls {ast.unparse(node.func)}"
                for node in ast.walk(ast.parse(text))
                if isinstance(node, ast.Call) and ast.unparse(node.func) in IMPURE_CALLS and file.stem != "__main__"
            ]
    assert found == []


DOCUMENTED = {"_getframe", "_get_running_loop", "_set_running_loop", "_enter_task", "_leave_task"}
"""Names of the standard library that are public despite their underscore."""
MAY_BE_DERIVED_FROM = {"ClientWebSocketResponse"}
"""Classes of aiohttp, aiosqlite and asyncpg that their library offers for subclassing."""


def private_names(module: ast.Module) -> Iterator[str]:
    """Yield the names with one underscore that are imported from a library, or given to ``getattr`` and the like."""
    for node in ast.walk(module):
        name = ""
        if isinstance(node, ast.ImportFrom) and (node.module or "").split(".")[0] not in ("actorkit", "examples"):
            name = next((alias.name for alias in node.names if alias.name.startswith("_")), "")
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("getattr", "hasattr", "setattr", "delattr"):
            asked = node.args[1]
            name = str(asked.value) if isinstance(asked, ast.Constant) else ""
        if name.startswith("_") and not name.startswith("__") and name not in DOCUMENTED:
            yield f"line {node.lineno}: {name}"


def sources(pattern: str) -> Iterator[tuple[Path, str]]:
    """Yield the name and text of each source file that contains ``pattern``. Parsing all files would take seconds."""
    for part in ("actorkit", "examples"):
        for path in sorted((PROJECT / part).rglob("*.py")):
            if re.search(pattern, text := path.read_text()):
                yield path.relative_to(PROJECT), text


def test_no_private_name_of_a_library_is_used() -> None:
    found = [
        f"{path}, {name}"
        for path, text in sources(r"""["']_[^_]|import (\([^)]*|.*)\b_[^_]""")
        for name in private_names(ast.parse(text))
    ]
    # Ruff checks attributes (SLF001), except on lines that switch the rule off.
    found += [
        f"{path}: {line.strip()}"
        for path, text in sources("SLF001")
        for line in text.splitlines()
        if "SLF001" in line and not any(name in line for name in DOCUMENTED)
    ]
    assert found == []


def test_no_protocol_or_parser_of_a_library_is_derived_from() -> None:
    found = []
    for path, text in sources(r"aiohttp|aiosqlite|asyncpg|\bweb\."):
        nodes = list(ast.walk(ast.parse(text)))
        imported = {"aiohttp", "web"} | {
            alias.asname or alias.name
            for node in nodes
            if isinstance(node, ast.ImportFrom)
            and (node.module or "").split(".")[0] in ("aiohttp", "aiosqlite", "asyncpg")
            for alias in node.names
        }
        bases = [ast.unparse(base) for node in nodes if isinstance(node, ast.ClassDef) for base in node.bases]
        found += [
            f"{path}: {base}"
            for base in bases
            if base.split(".")[0] in imported and base.split(".")[-1] not in MAY_BE_DERIVED_FROM
        ]
    assert found == []
