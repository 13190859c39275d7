"""The options ``--fast`` and ``--marked``, with which the Makefile's targets choose their tests.

Unlike ``-m``, these options leave out a file before pytest imports it. Importing all files takes 20 seconds, and some
need packages that only the development environment has. So a marker must be spelled out as ``pytest.mark.NAME``. For
``--marked`` it stands in the test's file, or in the ``conftest.py`` of a folder above it. For ``--fast`` it stands in
the file's ``pytestmark``.
"""

import ast
import re
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

RELEASE_CHECK = ("heavy", "old_release", "mutation")
"""The markers that move a test from ``.ci/run`` to ``.ci/release``."""
LATER_TIERS = ("thorough", "slow", *RELEASE_CHECK, "long")
"""The markers that take a test out of ``make test``."""
LATER_MARKS = {f"pytest.mark.{tier}" for tier in LATER_TIERS}

_TESTS = Path(__file__).parents[1]
# The value's first line, and the lines that continue or close it. Parsing whole files would take seconds.
_PYTESTMARK = re.compile(r"^pytestmark = (.*(?:\n[ )\]].*)*)", re.MULTILINE)


def folder_marks(*marks: pytest.MarkDecorator, except_in: tuple[str, ...] = ()) -> Callable[[pytest.Item], None]:
    """Return a ``pytest_itemcollected`` hook, with which a ``conftest.py`` marks all tests in and below its folder.

    Files that match a pattern of ``except_in`` get no marks.
    """

    def add_marks(item: pytest.Item) -> None:
        if any(map(item.path.match, except_in)):
            return
        for mark in marks:
            item.add_marker(mark)

    return add_marks


def is_in_a_later_tier(test_file: Path) -> bool:
    """Tell from a file's text whether its ``pytestmark`` takes all its tests out of ``make test``."""
    statement = _PYTESTMARK.search(test_file.read_text(encoding="utf-8"))
    if statement is None:
        return False
    value = ast.parse(statement[1], filename=test_file, mode="eval").body
    # A marker further inside, on one case of a ``parametrize``, does not count.
    marks = getattr(value, "elts", [value])
    return not LATER_MARKS.isdisjoint(map(ast.unparse, marks))


class FastTier:
    """A plugin that keeps the tests of ``make test``."""

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        if collection_path.is_dir():
            files = list(collection_path.rglob("test_*.py"))
        elif collection_path.match("test_*.py"):
            files = [collection_path]
        else:
            return None
        if all(map(is_in_a_later_tier, files)):
            return True
        return None  # False would overrule --ignore.

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if not self._selects(item)])
        items[:] = filter(self._selects, items)

    def _selects(self, item: pytest.Item) -> bool:
        return not any(mark.name in LATER_TIERS for mark in item.iter_markers())


class Selection:
    """A plugin that keeps the tests with one of the markers."""

    def __init__(self, markers: Sequence[str]) -> None:
        self._markers = markers
        self._spelling = re.compile(rf"pytest\.mark\.({'|'.join(map(re.escape, markers))})\b")

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        files = [folder / "conftest.py" for folder in collection_path.parents if folder.is_relative_to(_TESTS)]
        if collection_path.is_dir():
            files += collection_path.rglob("conftest.py")
            files += collection_path.rglob("test_*.py")
        elif collection_path.suffix == ".py":
            files.append(collection_path)
        if any(file.exists() and self._spelling.search(file.read_text(encoding="utf-8")) for file in files):
            return None  # False would overrule --ignore.
        return True

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if not self._selects(item)])
        items[:] = filter(self._selects, items)

    def _selects(self, item: pytest.Item) -> bool:
        return any(mark.name in self._markers for mark in item.iter_markers())
