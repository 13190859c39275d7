"""The option ``--fast``, with which ``make test`` chooses its tests.

Unlike ``-m``, it leaves out a file before pytest imports it. Importing all files takes 20 seconds, and some need
packages that only the development environment has. So the file's ``pytestmark`` must spell out ``pytest.mark.NAME``.
"""

import ast
import re
from collections.abc import Callable
from pathlib import Path

import pytest

RELEASE_CHECK = ("heavy", "old_release", "mutation")
"""The markers that move a test from ``.ci/run`` to ``.ci/release``."""
LATER_TIERS = ("thorough", "slow", *RELEASE_CHECK, "long")
"""The markers that take a test out of ``make test``."""
LATER_MARKS = {f"pytest.mark.{tier}" for tier in LATER_TIERS}

# The value's first line, and the lines that continue or close it. Parsing whole files would take seconds.
_PYTESTMARK = re.compile(r"^pytestmark = (.*(?:\n[ )\]].*)*)", re.MULTILINE)


def folder_marks(*marks: pytest.MarkDecorator) -> Callable[[pytest.Item], None]:
    """Return a ``pytest_itemcollected`` hook, with which a ``conftest.py`` marks all tests in and below its folder."""

    def add_marks(item: pytest.Item) -> None:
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
