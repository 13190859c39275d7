"""A SQL step that calls another step."""

import gc

import pytest

from actorkit import step
from tests.sql.kit import held


@step
def sql_send_receipt() -> None:
    pass


def drop_a_call(_):
    sql_send_receipt()


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_a_step_that_drops_the_call_of_another_step_commits_only_once_it_is_fixed(shop):
    shop.script = [drop_a_call]
    async with shop.system() as system:
        job = system.get(shop.step(), "r")
        await job.start(5)
        assert "sql_send_receipt" in await held(job)
        assert shop.payments == []
        await job.resume()
        assert await job.result() == 5
    assert shop.payments == [5]
    gc.collect()
