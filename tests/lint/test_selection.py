"""``--marked`` imports only the files that can hold a marked test."""

import pytest

from tests.support import selection
from tests.support.selection import Selection

FILES = {
    "folder/conftest.py": "pytest_itemcollected = folder_marks(pytest.mark.red)",
    "folder/below/test_plain.py": "",
    "mixed/test_marked.py": '@pytest.mark.red("name")',
    "mixed/test_other_marker.py": "@pytest.mark.reddish",
    "mixed/test_repeat.py": "pytestmark = pytest.mark.red(repeat=True)",
    "unmarked/conftest.py": "import a_missing_package",
    "unmarked/test_plain.py": "",
}


@pytest.mark.parametrize("repeats", [False, True])
def test_unmarked_files_and_folders_are_not_collected(tmp_path, monkeypatch, repeats):
    monkeypatch.setattr(selection, "_TESTS", tmp_path)
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    def is_ignored(name):
        return Selection(["red"], repeats=repeats).pytest_ignore_collect(tmp_path / name) is True

    assert not is_ignored("folder")
    assert not is_ignored("folder/below")
    assert not is_ignored("folder/below/test_plain.py")
    assert not is_ignored("mixed")
    assert not is_ignored("mixed/test_marked.py")
    assert is_ignored("mixed/test_other_marker.py")
    assert is_ignored("mixed/test_repeat.py") is not repeats
    assert is_ignored("unmarked")
