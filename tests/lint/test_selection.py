"""``--marked`` and ``--fast`` import only the files that can hold one of their tests."""

import pytest

from tests.support import selection
from tests.support.selection import FastTier, Selection, is_in_a_later_tier

FILES = {
    "folder/conftest.py": "pytest_itemcollected = folder_marks(pytest.mark.red)",
    "folder/below/test_plain.py": "",
    "mixed/test_marked.py": '@pytest.mark.red("name")',
    "mixed/test_other_marker.py": "@pytest.mark.reddish",
    "unmarked/conftest.py": "import a_missing_package",
    "unmarked/test_plain.py": "",
}


def test_unmarked_files_and_folders_are_not_collected(tmp_path, monkeypatch):
    monkeypatch.setattr(selection, "_TESTS", tmp_path)
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    def is_ignored(name):
        return Selection(["red"]).pytest_ignore_collect(tmp_path / name) is True

    assert not is_ignored("folder")
    assert not is_ignored("folder/below")
    assert not is_ignored("folder/below/test_plain.py")
    assert not is_ignored("mixed")
    assert not is_ignored("mixed/test_marked.py")
    assert is_ignored("mixed/test_other_marker.py")
    assert is_ignored("unmarked")


@pytest.mark.parametrize(
    ("text", "is_later"),
    [
        ("pytestmark = pytest.mark.thorough", True),
        ("pytestmark = [pytest.mark.timeout(9), pytest.mark.long]", True),
        ("pytestmark = [\n    pytest.mark.timeout(9),\n    pytest.mark.slow,\n]", True),
        ('pytestmark = pytest.mark.long_cases("sqlite*")', False),
        ("pytestmark = pytest.mark.pure\n\n\n@pytest.mark.slow\ndef test_one(): ...", False),
        ("class TestOne:\n    pytestmark = pytest.mark.slow", False),
        ('pytestmark = pytest.mark.parametrize("n", [1, pytest.param(2, marks=pytest.mark.slow)])', False),
        ("", False),
    ],
)
def test_only_the_files_own_pytestmark_moves_it_to_a_later_tier(tmp_path, text, is_later):
    file = tmp_path / "test_one.py"
    file.write_text(text)
    assert is_in_a_later_tier(file) is is_later


def test_a_folder_is_collected_only_if_it_has_a_fast_file(tmp_path):
    (tmp_path / "test_later.py").write_text("pytestmark = pytest.mark.thorough")
    assert FastTier().pytest_ignore_collect(tmp_path) is True

    (tmp_path / "test_fast.py").write_text("")
    assert FastTier().pytest_ignore_collect(tmp_path) is None
    assert FastTier().pytest_ignore_collect(tmp_path / "test_fast.py") is None
    assert FastTier().pytest_ignore_collect(tmp_path / "test_later.py") is True
