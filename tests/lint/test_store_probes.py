"""Every member of a store is required, so no module finds out what kind of store it has."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.thorough

PACKAGE = Path(__file__).parents[2] / "actorkit"
MAY_PROBE = {"_node/assembly.py", "journal/store.py"}
"""The first refuses an object that lacks a member, and the second delegates to the parts."""

STORE = re.compile(r"(store|journal)$")
STORE_CLASS = re.compile(r"\b(\w*Store|\w*Journal|Inbox|Standby|LocalFile|ArchiveReader)\b")
CANDIDATE = re.compile(
    rf"""\.parts\b|heartbeat\(\s*["']|(getattr|hasattr|vars)\([\s\S]{{0,200}}?(store|journal)\s*[,)]"""
    rf"|(isinstance|issubclass)\([\s\S]{{0,400}}?{STORE_CLASS.pattern}"
)
"""Only a file with such a text is parsed. Parsing all files would take seconds."""


def probes(source: str) -> Iterator[str]:
    """Yield the expressions that inspect a store, bypass its overrides, or list members by a nameless heartbeat."""
    if not CANDIDATE.search(source):
        return
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and node.attr == "parts" and STORE.search(ast.unparse(node.value)):
            yield ast.unparse(node)
        if not isinstance(node, ast.Call) or not node.args:
            continue
        name = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
        if (
            (name in ("getattr", "hasattr", "vars") and STORE.search(ast.unparse(node.args[0])))
            or (name in ("isinstance", "issubclass") and STORE_CLASS.search(ast.unparse(node.args[1])))
            or (name == "heartbeat" and ast.unparse(node.args[0]) == "''")
        ):
            yield ast.unparse(node)


def test_no_other_module_probes_a_store() -> None:
    found = [
        f"{name}: {probe}"
        for file in sorted(PACKAGE.rglob("*.py"))
        if (name := file.relative_to(PACKAGE).as_posix()) not in MAY_PROBE
        for probe in probes(file.read_text(encoding="utf-8"))
    ]
    assert found == [], "Add the member to Store instead."


@pytest.mark.parametrize(
    "source",
    [
        "getattr(self._store, 'archive', None)",
        "hasattr(journal, 'browser')",
        "isinstance(source, MemoryJournal | SqliteJournal)",
        "store.heartbeat('', b'')",
        "store.parts",
    ],
)
def test_each_kind_of_probe_is_found(source: str) -> None:
    assert len(list(probes(source))) == 1
