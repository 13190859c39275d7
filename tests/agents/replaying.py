"""Runs an agent in a workflow, and replays the run with another agent."""

import asyncio
import threading
from dataclasses import dataclass, field
from typing import Any

from pydantic_ai import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from actorkit import Rejected, Run, workflow
from tests.agents.kit import agent_of
from tests.workflow.kit import Approval

deployed = {}


@workflow(name="agents-replayed")
async def replayed(run: Run) -> str:
    result = await deployed["body"]()
    await run.wait(Approval)
    return str(result)


async def settled(run):
    while (status := await run.status()).phase == "running":
        await asyncio.sleep(0.1)
    return status


class Replay:
    """Runs one function until the run waits, and replays it as another. Returns the result, or why the run is held."""

    def __init__(self, actor_system):
        self._actor_system = actor_system

    async def __call__(self, before, after=None):
        deployed["body"] = before
        self.run = run = (await self._actor_system()).get(replayed, "r")
        await run.start()
        if (await settled(run)).phase == "waiting":
            deployed["body"] = after or before
            await run.signal(Approval())
        return (await settled(run)).why or await run.result()


class Notes:
    def __init__(self):
        self._lines = []

    def __repr__(self):
        return f"Notes({self._lines})"


@dataclass
class Cart:
    items: list[Any] = field(default_factory=list)
    total: int = 0
    more: dict[Any, Any] = field(default_factory=lambda: {"a": 1, "b": 2})
    notes: Notes = field(default_factory=Notes)
    lock: Any = field(default_factory=threading.Lock, repr=False)


def calling(tool, times=1, deps=Cart, capabilities=()):
    """A function whose agent calls the tool that often at once, and which returns the ``deps`` as text."""

    async def respond(messages, info):
        calls = [ToolCallPart(tool.__name__, {}, f"call-{n}") for n in range(times)]
        return ModelResponse(calls if len(messages) == 1 else [TextPart("done")])

    agent = agent_of(FunctionModel(respond), *capabilities, tools=[tool], attempts=2)

    async def body():
        cart = deps()
        try:
            result = await agent.run("hi", deps=cart, metadata={"calls": 0})
        except Rejected:
            return f"rejected {cart}"
        return f"{cart} {result.metadata}"

    return body
