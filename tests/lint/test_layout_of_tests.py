"""The layout of the tests."""

from __future__ import annotations

from pathlib import Path

TESTS = Path(__file__).parent.parent


def test_every_file_is_in_a_folder() -> None:
    assert sorted(file.name for file in TESTS.glob("*.py")) == ["__init__.py", "conftest.py"]


def test_support_holds_no_tests() -> None:
    assert list((TESTS / "support").rglob("test_*.py")) == []
