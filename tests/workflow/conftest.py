import pytest

from tests.support.selection import folder_marks

pytest_itemcollected = folder_marks(
    pytest.mark.newest_python, pytest.mark.oldest_python(repeat=True), pytest.mark.compiled(repeat=True)
)
