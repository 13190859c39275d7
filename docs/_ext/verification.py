"""The tables of the page on guarantees, from the marker ``verifies`` on tests."""

import ast
import functools
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from docs._ext.library import table

_PROJECT = Path(__file__).parents[2]
_MARKER = "pytest.mark.verifies"


def _marked(tree: ast.Module) -> Iterator[tuple[ast.expr, str]]:
    """Yield each decorator with its function's name. A marker can also be called on an imported test."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield from ((decorator, node.name) for decorator in node.decorator_list)
        elif isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Attribute):
            yield node.func, node.args[0].attr


@functools.cache
def claims() -> dict[str, list[str]]:
    """For each guarantee and fault, the names of its tests."""
    found: dict[str, list[str]] = defaultdict(list)
    for path in sorted((_PROJECT / "tests").rglob("test_*.py")):
        if _MARKER in (source := path.read_text(encoding="utf-8")):
            for marker, name in _marked(ast.parse(source)):
                if isinstance(marker, ast.Call) and ast.unparse(marker.func) == _MARKER:
                    for claim in marker.args:
                        found[ast.literal_eval(claim)].append(name)
    return dict(found)


def guarantees() -> dict[str, str]:
    """The title of each guarantee, by its number."""
    page = (_PROJECT / "docs" / "explanation" / "guarantees.md").read_text(encoding="utf-8")
    return dict(re.findall(r"^\| (P\d+) \| \*\*(.+?)\.?\*\*", page, re.MULTILINE))


def _tests(claim: str) -> str:
    return "<br>".join(f"`{name}`" for name in dict.fromkeys(claims()[claim]))


def guarantees_markdown() -> str:
    rows = [(f"{number} {title}", _tests(number)) for number, title in guarantees().items()]
    return table(("Guarantee", "Tests that fail without it"), rows)


def faults_markdown() -> str:
    faults = sorted(claims().keys() - guarantees().keys(), key=str.lower)
    return table(("Fault", "Tests"), [(fault, _tests(fault)) for fault in faults])
