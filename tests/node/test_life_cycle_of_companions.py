"""Overlapping and cancelled starts and stops of ``Worker``, ``Projections`` and ``Vault``."""

import asyncio

import pytest

from actorkit import ActorSystem, Run, Worker, Workers, step, workflow
from actorkit.errors import ConfigurationError, VaultError
from actorkit.persistence.erasure import Vault
from actorkit.projection import Projections
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

RENDERS = []


@step(on=Workers("life-cycle-renderers"))
async def render_frame() -> None:
    RENDERS.append("begun")
    try:
        await asyncio.sleep(10)
        RENDERS.append("ended")
    except asyncio.CancelledError:
        RENDERS.append("cancelled")
        raise


@workflow(name="life-cycle-film")
async def film(run: Run) -> None:
    await render_frame()


@pytest.mark.parametrize(("is_cancelled", "outcome"), [(False, "ended"), (True, "cancelled")])
async def test_a_second_stop_of_a_worker_waits_for_its_step(actor_system, is_cancelled, outcome):
    RENDERS.clear()
    system = await actor_system()
    async with Worker(system, {"life-cycle-renderers": 1}) as worker:
        await system.get(film, "f").start()
        await until(lambda: RENDERS)
        first = asyncio.create_task(worker.stop())
        await asyncio.wait([first], timeout=1)
        with pytest.raises(ConfigurationError, match="Worker is stopping"):
            await worker.start()
        if is_cancelled:
            first.cancel()
    assert ["begun", outcome] == RENDERS
    await asyncio.wait([first])
    assert first.cancelled() == is_cancelled


async def test_a_vault_that_is_stopped_while_it_starts_ends_closed(tmp_path):
    vault = Vault(f"sqlite:///{tmp_path}/keys.db")
    await asyncio.gather(vault.start(), vault.stop())
    with pytest.raises((ConfigurationError, VaultError)):
        await vault.seal("ann", "secret")
    async with vault:
        await vault.start()
        assert await vault.open(await vault.seal("ann", "secret")) == "secret"


async def test_projections_close_although_their_block_is_cancelled_at_its_end(tmp_path):
    async with ActorSystem(shards=2) as system:
        projections = Projections(system, f"sqlite:///{tmp_path}/tables.db", [])
        pool = projections.engine.pool

        async def serve():
            async with projections:
                with pytest.raises(ConfigurationError, match="Projections"):
                    await projections.__aenter__()
                asyncio.current_task().cancel()

        serving = asyncio.create_task(serve())
        await asyncio.wait([serving])
        assert serving.cancelled()
        assert projections.engine.pool is not pool, "disposing of an engine replaces its pool"
        assert system.projection_engines == []
