import pytest

from tests.support.selection import folder_marks

pytest_itemcollected = folder_marks(pytest.mark.compiled)
