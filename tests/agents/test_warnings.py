"""Uses of an agent that a workflow cannot make durable."""

import asyncio

import pytest
from pydantic_ai import RunContext
from structlog.testing import capture_logs

from tests.agents import kit
from tests.agents.kit import agent_of, model
from tests.agents.replaying import Cart, Replay, calling
from tests.workflow.kit import assert_names, effects, no_effects, reaches

pytestmark = pytest.mark.thorough

__all__ = ["no_effects"]


@pytest.mark.parametrize(("times", "changes", "warnings"), [(2, True, 1), (2, False, 0), (1, True, 0)])
async def test_a_retry_that_may_repeat_a_change_of_deps_is_logged(actor_system, times, changes, warnings):
    async def flaky(ctx: RunContext[Cart]) -> None:
        if ctx.tool_call_id == "call-0":
            ctx.deps.total += changes
            await asyncio.sleep(1)
            if "failed" not in effects:
                effects.append("failed")
                raise OSError("down")

    with capture_logs() as logs:
        await Replay(actor_system)(calling(flaky, times))
    assert [each["event"] for each in logs].count("workflow.deps_change_may_repeat") == warnings


@pytest.mark.parametrize("timeout_s", [None, 3600])
async def test_a_run_that_waits_for_an_agents_own_limit_is_held_with_the_remedy(actor_system, monkeypatch, timeout_s):
    async def work() -> None:
        await asyncio.sleep(60)

    agent = agent_of(model(("work", {})), tools=[work], max_concurrency=1)

    async def body(run):
        async with asyncio.timeout(timeout_s):
            return (await agent.run("hi")).output

    monkeypatch.setattr(kit, "body", body)
    system = await actor_system()
    first, second = system.get(kit.any_run, "1"), system.get(kit.any_run, "2")
    await first.start()
    await second.start()
    assert_names((await reaches(second, "held")).why, "max_concurrency", "Limit")
    await first.result()
    await second.resume()
    await reaches(second, "done")
