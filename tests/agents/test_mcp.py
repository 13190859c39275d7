"""An agent with a real MCP server on loopback."""

import asyncio
import socket

import pytest
from pydantic_ai import Agent

from actorkit import ActorSystem
from actorkit.pydantic_ai import Durable
from tests.agents.kit import any_run, model
from tests.workflow.kit import Approval, effects, no_effects, reaches

__all__ = ["no_effects"]

pytestmark = pytest.mark.slow


async def test_a_run_replays_in_a_process_that_has_never_seen_the_server(runs, tmp_path, monkeypatch):
    """Tool lists and instructions are cached in the toolset, which must not change the steps of a run."""
    # These imports take seconds, so the fast tier does not pay for them.
    import uvicorn  # noqa: PLC0415
    from fastmcp.server import FastMCP  # noqa: PLC0415
    from pydantic_ai.mcp import MCPToolset  # noqa: PLC0415

    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    tools = FastMCP("tools", instructions="Add carefully.")

    @tools.tool()
    def add(a: int, b: int) -> int:
        effects.append("add")
        return a + b

    def fresh_agent():
        toolset = MCPToolset(url, id="tools", include_instructions=True)
        agent = Agent(
            model(("add", {"a": 2, "b": 3})), name="a", toolsets=[toolset], capabilities=[Durable(attempts=1)]
        )

        @runs
        async def _(run):
            result = await agent.run("hi")
            await run.wait(Approval)
            return f"{result.all_messages()[0].instructions} {result.output}"

    journal = f"sqlite:///{tmp_path}/journal.db"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/mcp"
        server = uvicorn.Server(uvicorn.Config(tools.http_app(), log_config=None, timeout_graceful_shutdown=5))
        serving = asyncio.create_task(server.serve([listener]))
        try:
            fresh_agent()
            async with ActorSystem(journal) as system:
                for id in ("cold", "warm"):
                    await system.get(any_run, id).start()
                    await reaches(system.get(any_run, id), "waiting")
        finally:
            server.should_exit = True
            await serving

    fresh_agent()
    async with ActorSystem(journal) as system, asyncio.timeout(60):
        for id in ("cold", "warm"):
            await system.get(any_run, id).signal(Approval())
            assert await system.get(any_run, id).result() == "Add carefully. m says 5"
    assert effects == ["m 0", "add", "m 1"] * 2
