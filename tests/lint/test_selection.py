"""``--fast`` imports only the files that can hold one of its tests."""

import pytest

from tests.support.selection import FastTier, is_in_a_later_tier


@pytest.mark.parametrize(
    ("text", "is_later"),
    [
        ("pytestmark = pytest.mark.thorough", True),
        ("pytestmark = [pytest.mark.timeout(9), pytest.mark.long]", True),
        ("pytestmark = [\n    pytest.mark.timeout(9),\n    pytest.mark.slow,\n]", True),
        ('pytestmark = pytest.mark.long_cases("sqlite*")', False),
        ("pytestmark = pytest.mark.asyncio\n\n\n@pytest.mark.slow\ndef test_one(): ...", False),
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
