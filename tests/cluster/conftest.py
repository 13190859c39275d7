from tests.support.loops import virtual_time

pytest_asyncio_loop_factories = virtual_time()
