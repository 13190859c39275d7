"""The options ``--marked`` and ``--repeats``, with which the Makefile's targets choose their tests.

Unlike ``-m``, ``--marked`` leaves out a file before pytest imports it. Importing all files takes 20 seconds, and some
need packages that only the development environment has. So the marker must be spelled out as ``pytest.mark.NAME`` in
the test's file, or in the ``conftest.py`` of a folder above it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

_TESTS = Path(__file__).parents[1]


def folder_marks(*marks: pytest.MarkDecorator) -> Callable[[pytest.Item], None]:
    """Return a ``pytest_itemcollected`` hook, with which a ``conftest.py`` marks all tests in and below its folder."""

    def add_marks(item: pytest.Item) -> None:
        for mark in marks:
            item.add_marker(mark)

    return add_marks


class Selection:
    """A plugin that keeps the tests with one of the markers. A marker with ``repeat=True`` counts only on request."""

    def __init__(self, markers: Sequence[str], *, repeats: bool) -> None:
        self._markers = markers
        self._repeats = repeats
        spelling = rf"pytest\.mark\.({'|'.join(map(re.escape, markers))})\b"
        if not repeats:
            spelling += r"(?!\(repeat=True\))"
        self._spelling = re.compile(spelling)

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
        marks = [mark for mark in item.iter_markers() if mark.name in self._markers]
        return any(self._repeats or not mark.kwargs.get("repeat") for mark in marks)
