"""The spans and the call counts of a pool, on virtual time."""

import asyncio

from msgspec.structs import replace

from actorkit import Worker, Workers, step
from actorkit.otel import uninstrument
from actorkit.testing.systems import ALONE
from actorkit.workflow.settings import WorkflowSettings
from tests.otel.recording import Spans


@step(on=Workers("otel-pool"), timeout_s=600)
async def otel_render() -> None:
    await asyncio.sleep(40)


async def test_a_pooled_step_joins_its_trace_and_the_pool_adds_nothing(actor_system, request):
    spans = Spans()
    request.addfinalizer(uninstrument)
    system = await actor_system(settings=replace(ALONE, workflows=WorkflowSettings(pools="workers")))
    with spans.span("request"):
        await system.get(otel_render, "a").start()
    await asyncio.sleep(12)
    async with Worker(system, {"otel-pool": 1}):
        await asyncio.sleep(10)
        before = len(spans.all), system.counters.commands, system.counters.queries
        await asyncio.sleep(25)
        assert (len(spans.all), system.counters.commands, system.counters.queries) == before
        await asyncio.sleep(10)
    assert len(spans.named("step otel_render")) == 1
    assert {spans.path(span)[0] for span in spans.all} == {"request"}
