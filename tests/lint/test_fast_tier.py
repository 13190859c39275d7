"""``make test`` touches every feature and every guarantee, although most tests run in later tiers."""

import ast
import re
from pathlib import Path

import pytest

from tests.support.selection import LATER_MARKS, RELEASE_CHECK, is_in_a_later_tier

TESTS = Path(__file__).parents[1]
GUARANTEES = TESTS.parent / "docs" / "explanation" / "guarantees.md"

GUARANTEES_LEFT_OUT = {"P17": "only PostgreSQL has the SQL inbox"}
FOLDERS_LEFT_OUT = {
    "arena": "needs real nodes and a browser",
    "catalogue": "runs its programs in several processes",
    "chat": "needs a browser",
    "compare": "tests the benchmarks",
    "costs": "measures the features that other folders test",
    "report": "tests the benchmarks",
    "system": "repeats the features in combination",
    "thumbnails": "an example that needs Pillow",
    "ticket_shop": "an example that needs FastAPI",
    "typing": "needs the type checkers",
    "workflow/model": "compares the workflows with a model",
}


def fast_tests(file: Path) -> list[str]:
    """Return the decorators of each test function in the file that ``make test`` runs, as text."""
    if is_in_a_later_tier(file):
        return []
    found = []
    for node in ast.parse(file.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
            decorators = [ast.unparse(decorator) for decorator in node.decorator_list]
            if LATER_MARKS.isdisjoint(decorators):
                found.append("\n".join(decorators))
    return found


def has_fast_test(folder: Path) -> bool:
    return any(fast_tests(file) for file in folder.rglob("test_*.py"))


def test_every_guarantee_has_a_fast_test() -> None:
    missing = set(re.findall(r"^\| (P\d+) \|", GUARANTEES.read_text(encoding="utf-8"), re.MULTILINE))
    for file in sorted(TESTS.rglob("test_*.py")):
        # Parsing every file would take seconds.
        if missing.isdisjoint(re.findall(r'"(P\d+)"', file.read_text(encoding="utf-8"))):
            continue
        for decorators in fast_tests(file):
            for claims in re.findall(r"pytest\.mark\.verifies\((.*)\)", decorators):
                missing -= set(re.findall(r"'(P\d+)'", claims))
    assert missing == GUARANTEES_LEFT_OUT.keys()


def test_every_folder_has_a_fast_test() -> None:
    folders = {file.parent for file in TESTS.rglob("test_*.py")}
    missing = {folder.relative_to(TESTS).as_posix() for folder in folders if not has_fast_test(folder)}
    assert missing == FOLDERS_LEFT_OUT.keys()


@pytest.mark.thorough
@pytest.mark.parametrize("guarantee", GUARANTEES_LEFT_OUT)
def test_a_guarantee_without_a_fast_test_is_still_tested_for_each_change(guarantee: str) -> None:
    moved = re.compile(rf"pytest\.mark\.({'|'.join(RELEASE_CHECK)}|long)")
    kept = []
    for file in TESTS.rglob("test_*.py"):
        source = file.read_text(encoding="utf-8")
        if f'verifies("{guarantee}"' not in source:
            continue
        statements = ast.parse(source).body
        if any(moved.search(ast.unparse(node)) for node in statements if isinstance(node, ast.Assign)):
            continue
        for node in statements:
            decorators = "\n".join(map(ast.unparse, getattr(node, "decorator_list", [])))
            if f"verifies('{guarantee}'" in decorators and not moved.search(decorators):
                kept.append(node.name)
    assert kept


@pytest.mark.thorough
def test_no_test_falls_between_the_tiers() -> None:
    """``--fast`` reads a file's text. If that only looked like a marker, no tier would run the file."""
    for file in filter(is_in_a_later_tier, TESTS.rglob("test_*.py")):
        marks = []
        for node in ast.parse(file.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "pytestmark":
                marks = getattr(node.value, "elts", [node.value])
        assert not LATER_MARKS.isdisjoint(map(ast.unparse, marks)), file
