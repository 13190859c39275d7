from tests.support.loops import virtual_time
from tests.support.node_fixtures import fresh_accounts, nodes  # noqa: F401

pytest_asyncio_loop_factories = virtual_time(except_in=("*sqlite*", "test_replicated_read_model"))
