"""CI runs few benchmarks, so this checks that the others still find the names that they import from the project."""

import ast
import pkgutil
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.heavy]

BENCH = Path(__file__).parents[2] / "bench"


def test_the_benchmarks_import_only_names_that_exist():
    imported = {
        (node.module, alias.name)
        for path in BENCH.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith(("actorkit", "tests."))
        for alias in node.names
    }
    assert len(imported) > 50
    assert [f"{module}.{name}" for module, name in sorted(imported) if not exists(module, name)] == []


def exists(module, name):
    try:
        pkgutil.resolve_name(f"{module}.{name}")
    except ImportError, AttributeError:
        return False
    return True
