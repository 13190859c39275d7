"""The layout of the tests."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

TESTS = Path(__file__).parent.parent


def test_every_file_is_in_a_folder() -> None:
    assert sorted(file.name for file in TESTS.glob("*.py")) == ["__init__.py", "conftest.py"]


def test_support_holds_no_tests() -> None:
    assert list((TESTS / "support").rglob("test_*.py")) == []


def imported_names(source: str) -> Iterator[str]:
    """Yield the dotted name of everything that the source imports from ``tests``."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name.startswith("tests."))
        elif isinstance(node, ast.ImportFrom) and (node.level or str(node.module).startswith("tests.")):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def test_no_file_imports_a_test_file() -> None:
    """It would take on that file's entity classes. Move the shared code to a plain module."""
    test_files = {file.stem for file in TESTS.rglob("test_*.py")}
    found = []
    for file in TESTS.rglob("*.py"):
        source = file.read_text(encoding="utf-8")
        # Parsing every file would take seconds.
        if test_files.isdisjoint(re.findall(r"test_\w+", source)):
            continue
        names = [name for name in imported_names(source) if not test_files.isdisjoint(name.split("."))]
        found += [f"{file.relative_to(TESTS)} imports {name}" for name in names]
    assert found == []
