import pytest

from tests.support.loops import virtual_time
from tests.support.node_fixtures import fresh_accounts, nodes  # noqa: F401
from tests.support.selection import folder_marks

SUBPACKAGES = ("erasure/*", "overload/*", "user_code/*")

pytest_itemcollected = folder_marks(pytest.mark.compiled, except_in=SUBPACKAGES)
pytest_asyncio_loop_factories = virtual_time(except_in=("*sqlite*", *SUBPACKAGES))
