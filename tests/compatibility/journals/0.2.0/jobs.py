"""The part of the application that uses what 0.2.0 stores for the first time. It is frozen, like app.py."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, Literal

from app import Approval, Diary, World
from pydantic import BaseModel, ConfigDict, Field, HttpUrl
from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults, RunContext
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.messages import ModelMessage, ModelMessagesTypeAdapter, ToolReturnPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, FunctionModel

from actorkit import (
    Cron,
    Debounce,
    Event,
    Limit,
    PersistentActor,
    Rejected,
    Rule,
    Run,
    Sealed,
    State,
    applies,
    command,
    current_run,
    publish,
    query,
    step,
    step_key,
    workflow,
)
from actorkit.projection import Table, key, on
from actorkit.pydantic_ai import Durable, publish_text, record_messages

STEP_KEYS: dict[str, str] = {}
"""The keys of the steps that have begun in this process, and do not end until the world is mended."""


async def stall(name: str) -> None:
    STEP_KEYS[name] = step_key()
    if not World.mended:
        await asyncio.Event().wait()


# --------------------------------------------------------------------------------------------- models and sealed values


class Post(BaseModel):
    kind: Literal["post"] = "post"
    zip_code: str = Field(alias="zipCode")


class Pickup(BaseModel):
    kind: Literal["pickup"] = "pickup"


class Profile(BaseModel):
    model_config = ConfigDict(extra="allow")
    delivery: Post | Pickup
    site: HttpUrl | None = None
    credit: Decimal = Decimal("1.50")
    payload: dict[str, Any] = {}


PROFILE = Profile.model_validate(
    {"delivery": {"zipCode": "1010"}, "site": "https://example.org/a", "payload": {"a": [1, 2.5, None]}, "more": "x"}
)


class Joined(Event, name="joined"):
    profile: Profile
    mail: Sealed[str]
    plan: Literal["free", "paid"]


class Membership(State):
    joined: Joined | None = None

    @applies(Joined)
    def join(self, event: Joined) -> None:
        self.joined = event


class Member(PersistentActor[Membership, Joined], name="member"):
    @command
    def join(self, profile: Profile, mail: Sealed[str]) -> int:
        self.emit(Joined(profile, mail, "paid"))
        return self.version

    @command
    def leave(self) -> None:
        self.delete()

    @query
    def joined(self) -> Joined | None:
        return self.state.joined


class Members(Table, name="members", entity=Member):
    member: str = key()
    plan: Literal["free", "paid"] = "free"
    profile: Profile | None = None

    @on(Joined)
    def joined(self, event: Joined) -> None:
        self.plan, self.profile = event.plan, event.profile


# ----------------------------------------------------------------------------------------------------------------- runs


@step
async def act(what: str) -> str:
    World.steps.append(what)
    return what


@step
async def dictate(id: str, text: str, stalls: bool) -> str:
    for word in text.split():
        publish(word)
        publish(word.upper(), channel="loud")
    if stalls:
        await stall(id)
    World.steps.append(f"dictate {id} {text}")
    return text


async def narrate(run: Run) -> str:
    run.publish("title")
    return f"{await dictate(run.id, 'one two', False)} {await dictate(run.id, 'three', True)}"


@workflow
async def in_step(run: Run) -> str:
    return await narrate(run)


@workflow(keep=timedelta(days=5))
async def kept(run: Run, stalls: bool) -> str:
    """With ``keep``, the keys of the steps are salted."""
    return await narrate(run) if stalls else "at once"


@step(attempts=100)
async def flaky() -> str:
    STEP_KEYS["retrying"] = step_key()
    if not World.mended:
        raise OSError("503")
    return "at last"


@workflow
async def retrying(run: Run) -> str:
    return await flaky()


@workflow(version=2)
async def child(run: Run) -> str:
    run.publish("before")
    by = (await run.wait(Approval)).by
    run.publish("after")
    return f"{by} in version {run.version}"


@workflow
async def parent(run: Run, relays: bool) -> str:
    other = run.get(child, run.id)
    if relays:
        return (await asyncio.gather(other(), other.relay(into="child")))[0]
    return await run.do(other(), undo=act)


@workflow
async def closures(run: Run, profile: Profile) -> tuple[list[str], Profile]:
    async def same() -> Profile:
        World.steps.append("closure same")
        return profile

    said = [await run.step("say", lambda: act("closure 1"), returns=str)]
    said.append(await run.step("say", lambda: act("closure 2"), about={"n": 2}))
    stored = await run.step("same", same, returns=Profile, about=profile)
    await run.wait(Approval)
    said.append(await run.step("say", lambda: act("closure 3"), returns=str))
    return said, stored


@dataclass
class Vote:
    n: int


@workflow
async def ballot(run: Run, round: int) -> list[int]:
    """Has begun anew once, and leaves its votes pending until it is approved."""
    if round == 1:
        run.again(ballot, 2)
    async with asyncio.timeout(24 * 3600):
        await run.wait(Approval)
    return [round, (await run.wait(Vote)).n, (await run.wait(Vote)).n]


@workflow
async def committed(run: Run, name: str) -> str:
    """Its replacement has to wait for its end."""
    run.commit()
    await run.get(Diary, run.id).note(name)
    await asyncio.sleep(3600 if name == "old" else 0)
    return f"{name} by {(await run.wait(Approval)).by}" if name == "new" else name


@workflow
async def buggy(run: Run) -> str:
    await run.do(act(f"{run.id} first"), undo=act(f"{run.id} undone"))
    second = await act(f"{run.id} second")
    if not World.mended:
        raise RuntimeError("not mended yet")
    await run.wait(Approval)
    return second


@workflow
async def compensating(run: Run) -> None:
    async def undo() -> None:
        await run.wait(Approval)
        await act("compensated")

    await run.do(act("to compensate"), undo=undo())
    raise Rejected("no")


# --------------------------------------------------------------------------------------- limits, debounce and schedules

gpu = Limit("gpu", total=Rule(at_once=1), each_key=Rule(at_once=1))
hourly = Limit("hourly", total=Rule(per_second=1 / 3600))


@workflow
async def render(run: Run, tenant: str, priority: int) -> None:
    async with gpu(run, key=tenant, priority=priority):
        await run.get(Diary, "gpu").note(f"{run.id} enters")
        await run.wait(Approval)
        await run.get(Diary, "gpu").note(f"{run.id} leaves")


@workflow
async def throttled(run: Run) -> None:
    async with hourly(run):
        await run.get(Diary, "hourly").note(run.id)


@workflow
async def reindex(run: Run, text: str) -> str:
    return await run.get(Diary, "index").note(text)


reindex_later = Debounce(reindex, quiet=timedelta(minutes=30), at_most=timedelta(hours=1))


@workflow
async def report(run: Run, tick: datetime, diary: str, waits: bool) -> None:
    await run.get(Diary, diary).note("triggered" if waits else f"{tick:%m-%d %H:%M}")
    if waits:
        await run.wait(Approval)


SCHEDULES = {
    "monthly": Cron("0 13,14 1 * *", "Europe/Berlin", overlap="queue", catch_up=9).runs(report, "ticks", False)
}


# ------------------------------------------------------------------------------------------------------------- an agent


async def respond(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[Any]:
    """Looks an order up, refunds it, and then repeats what the tools have returned."""
    id = next(part.content for part in messages[0].parts if part.part_kind == "user-prompt")
    returned = [part.content for each in messages for part in each.parts if isinstance(part, ToolReturnPart)]
    if (id, len(returned)) == ("thinking", 1):
        await stall(id)
    World.steps.append(f"model {id} {len(returned)}")
    if len(returned) < 2:
        tool = ("look_up", "refund")[len(returned)]
        yield f"{tool}. "
        yield {1: DeltaToolCall(tool, json.dumps({"order": 17}), tool_call_id=tool)}
    else:
        yield json.dumps(returned, sort_keys=True)


async def ask(ctx: RunContext[str], requests: DeferredToolRequests) -> DeferredToolResults:
    results = DeferredToolResults()
    for call in requests.approvals:
        await current_run().wait(Approval, about=call.tool_name)
        results.approvals[call.tool_call_id] = True
    return results


agent = Agent(
    FunctionModel(stream_function=respond),
    name="support",
    deps_type=str,
    instructions="Be brief.",
    capabilities=[HandleDeferredToolCalls(ask), Durable(event_stream_handler=publish_text)],
)


@agent.tool
async def look_up(ctx: RunContext[str], order: int) -> dict[str, Any]:
    if ctx.deps == "in a tool":
        await stall(ctx.deps)
    World.steps.append(f"look_up {ctx.deps}")
    return {"order": order, "paid": True}


@agent.tool(requires_approval=True)
async def refund(ctx: RunContext[str], order: int) -> str:
    World.steps.append(f"refund {ctx.deps}")
    return f"refunded {order}"


@workflow
async def support(run: Run) -> tuple[str, int]:
    result = await agent.run(run.id, deps=run.id)
    return result.output, len(ModelMessagesTypeAdapter.validate_json(await record_messages(result)))
