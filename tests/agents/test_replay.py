"""An agent in a workflow answers as it does outside of one, also after a replay, or its run is held."""

import asyncio
import copy
import enum
import re
import threading
import uuid
from collections import Counter, defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field, create_model
from pydantic_ai import Agent, BinaryContent, ModelResponse, ModelRetry, RunContext, TextPart, ToolCallPart, ToolReturn
from pydantic_ai.capabilities import AbstractCapability, durable_operation
from pydantic_ai.models.function import FunctionModel

from actorkit import HoldRun, Part, Rejected, step_key
from actorkit.pydantic_ai import Durable, publish_text, record_messages
from actorkit.pydantic_ai.changes import apply_changes, stored_changes
from actorkit.pydantic_ai.values import Reader
from actorkit.workflow.function.variables import Memory, Snapshot
from tests.agents.kit import agent_of, model
from tests.agents.replaying import Cart, Notes, Replay, calling, deployed, replayed
from tests.workflow.kit import Approval, effects, no_effects, reaches, read

pytestmark = pytest.mark.thorough

__all__ = ["no_effects"]


@pytest.fixture
def replay(actor_system):
    return Replay(actor_system)


def asking(agent, *prompts, **options):
    async def body():
        return [(await agent.run(prompt, **options)).output for prompt in prompts]

    return body


# ----------------------------------------------------------------------------------------------------------- requests


def summarizer(max_length):
    class Summary(BaseModel):
        text: str = Field(max_length=max_length)

    async def respond(messages, info):
        text = messages[0].parts[-1].content
        return ModelResponse([ToolCallPart("final_result", {"text": text if len(messages) == 1 else text[:3]})])

    return agent_of(FunctionModel(respond), output_type=Summary)


async def test_a_stricter_output_type_holds_the_run_and_a_rewind_gives_the_right_answers(replay):
    why = await replay(asking(summarizer(9), "longer", "b"), asking(summarizer(3), "longer", "b"))
    assert re.search(r"a__model\.request#2 .*other arguments", why)
    await replay.run.rewind("a__model.request#2")
    assert await replay.run.result() == "[Summary(text='lon'), Summary(text='b')]"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["a"], ["b"]),
        (["a", "b"], ["b", "a"]),
        ([str(uuid.UUID(int=n)) for n in (1, 2)], [str(uuid.UUID(int=n)) for n in (2, 1)]),
        ([[BinaryContent(b"\xff", media_type="image/png")]], [[BinaryContent(b"\xfe", media_type="image/png")]]),
    ],
)
async def test_another_prompt_holds_the_run(replay, before, after):
    agent = agent_of(model())
    assert re.search("request#1 .*other arguments", await replay(asking(agent, *before), asking(agent, *after)))


@pytest.mark.parametrize("option", ["deps", "instructions", "metadata"])
async def test_requests_that_differ_only_beside_the_prompt_cannot_change_places(replay, option):
    agent = agent_of(model())

    def value(ticket):
        return {"ticket": ticket} if option == "metadata" else ticket

    def in_order(tickets):
        async def body():
            return [(await agent.run("Summarize.", **{option: value(each)})).output for each in tickets]

        return body

    assert re.search("request#1 .*other arguments", await replay(in_order("ab"), in_order("ba")))


async def test_a_harmless_deploy_holds_no_run(replay):
    async def look_up(order: int) -> str:
        raise ModelRetry("no")

    async def new_look_up(order: int, verbose: bool = False) -> str:
        raise AssertionError

    async def unused() -> None: ...

    new_look_up.__name__ = "look_up"
    calls = model(("look_up", {"order": 1}))
    old = agent_of(calls, tools=[look_up], instructions="Be brief.", system_prompt="You help.")
    new = agent_of(calls, tools=[new_look_up, unused], instructions="Be kind.", model_settings={"temperature": 0})
    assert await replay(asking(old, "a", "b"), asking(new, "a", "b")) == "['m says no', 'm says no']"


async def test_timestamps_and_generated_ids_hold_no_run(replay):
    agent = agent_of(model(), instructions=lambda: f"It is {datetime.now(UTC):%c %f}.")

    async def body():
        first = await agent.run(f"Request {uuid.uuid4()} at {datetime.now(UTC)}")
        second = await agent.run("Go on.", message_history=first.all_messages())
        await record_messages(second)
        return second.output

    assert await replay(body) == "m says Go on."


async def test_outcomes_without_a_request_are_matched_by_position(actor_system, monkeypatch):
    agent, run = agent_of(model()), (await actor_system()).get(replayed, "r")
    with monkeypatch.context() as released:
        released.setattr("actorkit.pydantic_ai.durable.request_for", lambda *_: None)
        deployed["body"] = asking(agent, "a")
        await run.start()
        await reaches(run, "waiting")
    deployed["body"] = asking(agent, "reworded")
    await run.signal(Approval())
    assert await run.result() == "['m says a']"


async def test_after_a_rewind_a_tool_call_with_other_arguments_has_another_key(replay):
    async def refund(order: int) -> str:
        keys.append(step_key())
        return "ok"

    keys = []
    old, new = (agent_of(model(("refund", {"order": n})), tools=[refund]) for n in (1, 2))
    await replay(asking(old, "a"), asking(new, "b"))
    await replay.run.rewind("a__model.request#1")
    await replay.run.result()
    assert len(set(keys)) == 2


# --------------------------------------------------------------------------------------------------------------- deps


class Size(enum.Enum):
    LARGE = 1


class Item(BaseModel):
    name: str = Field(alias="itemName")
    size: Size = Size.LARGE


class Point(NamedTuple):
    x: int


class Tag(msgspec.Struct, frozen=True):
    name: str


@dataclass(slots=True, frozen=True)
class Slotted:
    names: list[str]


async def adds_values(ctx: RunContext[Cart]) -> None:
    moment = datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Oslo"))
    ctx.deps.items += [Item(itemName="tea"), Point(1), Tag("t"), Slotted(["s"]), Decimal("1.50"), moment, Path("p")]
    ctx.deps.items += [Counter("aa"), defaultdict(list, a=[1]), deque([1], 2), {1}, frozenset({(1, 2)}), Notes()]
    ctx.deps.notes._lines.append("private")
    ctx.deps.more["a"] = ctx.deps.more.pop("a")
    ctx.metadata["calls"] += 1


async def counts(ctx: RunContext[Cart]) -> None:
    ctx.deps.total += 1
    await asyncio.sleep(5 - ctx.deps.total)
    ctx.deps.items.append((ctx.tool_call_id, ctx.deps.total))


async def rejects(ctx: RunContext[Cart]) -> None:
    ctx.deps.total += 1
    raise Rejected("no")


async def asks_again(ctx: RunContext[Cart]) -> None:
    ctx.deps.total += 1
    raise ModelRetry("again")


async def connects(ctx: RunContext[Cart]) -> None:
    ctx.deps.notes._connection = threading.Lock()


@pytest.mark.parametrize(
    ("tool", "times"), [(adds_values, 2), (counts, 3), (rejects, 1), (asks_again, 1), (connects, 1)]
)
async def test_a_replay_has_the_changes_that_tools_have_made(replay, tool, times):
    body = calling(tool, times)
    assert await replay(body) == await body()


class Logging(AbstractCapability[Cart]):
    async def after_tool_execute(self, ctx, *, call, tool_def, args, result):
        ctx.deps.total += 1
        ctx.deps.items.append("hook")
        return result


@pytest.mark.parametrize("pause_s", [0, 1])
async def test_hooks_and_parallel_tools_may_change_the_same_values(replay, pause_s):
    async def logs(ctx: RunContext[Cart]) -> None:
        if pause_s:
            await asyncio.sleep(int(ctx.tool_call_id[-1]) // 2)
        ctx.deps.total += 1
        ctx.deps.items.append(ctx.tool_call_id)

    async def body():
        effects.append(await calling(logs, 5, capabilities=[Logging()])())

    await replay(body)
    assert effects[0] == effects[1]
    assert "total=10" in effects[0]


async def test_the_changes_of_a_failed_attempt_are_taken_back(replay):
    async def flaky(ctx: RunContext[Cart]) -> None:
        ctx.deps.items.append("tea")
        effects.append("tried")
        if len(effects) == 1:
            raise OSError("down")

    assert "items=['tea']" in await replay(calling(flaky))


async def test_the_changes_of_a_cancelled_tool_are_taken_back(replay):
    async def slow(ctx: RunContext[Cart]) -> None:
        ctx.deps.total += 1
        await asyncio.sleep(60)

    async def body():
        cart = Cart()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(calling(slow, deps=lambda: cart)(), 5)
        effects.append(cart.total)

    await replay(body)
    assert effects == [0, 0]


async def test_a_change_that_cannot_be_stored_holds_the_run(replay):
    async def locks(ctx: RunContext[Cart]) -> None:
        ctx.deps.items.append(threading.Lock())

    assert re.search(r"`deps\.items`.*be stored", await replay(calling(locks)))


async def test_other_deps_on_replay_hold_the_run(replay):
    why = await replay(calling(asks_again), calling(asks_again, deps=lambda: Cart(total=7)))
    assert re.search("`deps`.*on replay", why)


async def test_a_replay_leaves_global_state_in_deps_alone(replay):
    async def logs(ctx: RunContext[Cart]) -> None:
        ctx.deps.items.append("called")

    def deps():
        effects.append("began")
        return Cart(effects)

    await replay(calling(logs, deps=deps))
    assert effects == ["began", "called", "began"]


async def test_a_tool_can_hold_the_run(replay):
    async def revoked() -> None:
        raise HoldRun("the key is revoked")

    assert "the key is revoked" in await replay(calling(revoked))


def parts_of(value):
    if isinstance(value, Cart):
        return sorted(vars(value).items())
    return enumerate(value) if isinstance(value, list) else value.items()


def reachable(value, found):
    if isinstance(value, list | dict | Cart) and all(value is not each for each in found):
        found.append(value)
        for _, each in parts_of(value):
            reachable(each, found)
    return found


def shape(cart):
    """The contents of every object, with the objects in them as numbers."""
    found = reachable(cart, [])
    numbers = {id(each): f"#{n}" for n, each in enumerate(found)}
    return [[(key, numbers.get(id(each), each)) for key, each in parts_of(some)] for some in found]


@settings(max_examples=100, deadline=None)
@given(st.lists(st.lists(st.tuples(*[st.integers(0, 20)] * 3), max_size=6), max_size=4))
def test_stored_changes_give_the_same_objects_whatever_moves_or_is_shared(steps):
    live = Cart(notes=None, lock=None)
    replica, memory = copy.deepcopy(live), Memory(None)
    for edits in steps:
        snapshot = Snapshot(memory, [("deps", live)], objects=True)
        for where, how, what in edits:
            found = reachable(live, [])
            target, values = found[where % len(found)], [what, str(what), [], {}, *found]
            value, key = values[what % len(values)], "abc"[how % 3]
            items = vars(target) if isinstance(target, Cart) else target
            if isinstance(target, list):
                target[how % 3 : how % 4] = [value] * (how % 2)
            elif how % 2:
                items[key] = value
            else:
                items.pop(key, None)
        if changes := stored_changes(memory, snapshot):
            apply_changes(memory, {"deps": replica}, changes)
        assert shape(replica) == shape(live)


# ------------------------------------------------------------------------------------------------ results and streams


class Invoice(BaseModel):
    total_due: Decimal = Field(serialization_alias="totalDue")


PNG = BinaryContent(b"\x89PNG\xff", media_type="image/png")
INVOICE = Invoice(total_due=Decimal("1.50"))
RESULTS = [
    INVOICE,
    [INVOICE, PNG],
    {"a": (INVOICE, PNG)},
    ToolReturn(INVOICE, content=[PNG]),
    b"text",
    b"\xff",
    {1: 2.0},
]


async def test_the_model_gets_the_same_tool_results_as_outside_of_a_workflow(replay):
    async def respond(messages, info):
        if len(messages) == 1:
            return ModelResponse([ToolCallPart("get", {"n": n}, f"call-{n}") for n in range(len(RESULTS))])
        parts = [part for part in messages[-1].parts if part.part_kind == "tool-return"]
        return ModelResponse([TextPart(repr([(p.model_response_str(), [f.data for f in p.files]) for p in parts]))])

    async def get(n: int) -> Any:
        return RESULTS[n]

    body = asking(agent_of(FunctionModel(respond), tools=[get]), "hi")
    outside = str(await body())
    assert await replay(body) == outside
    assert outside.count("totalDue") == 4


class Login(BaseModel):
    user: str
    password: str = Field("", exclude=True)


@pytest.mark.parametrize(
    ("result", "seen"),
    [
        (INVOICE, (INVOICE, None)),
        (ToolReturn([INVOICE], metadata={1: (Size.LARGE,)}), ([INVOICE], {1: (Size.LARGE,)})),
        (Login(user="ann", password="secret"), ({"user": "ann"}, None)),
    ],
)
async def test_workflow_code_gets_a_tool_result_with_its_class_unless_that_would_store_more(replay, result, seen):
    async def get() -> Any:
        return result

    agent = agent_of(model(("get",)), tools=[get])

    async def body():
        (part,) = (await agent.run("hi")).all_messages()[2].parts
        return part.content, part.metadata

    assert await replay(body) == str(seen)


async def test_a_deploy_may_add_a_field_to_a_class_that_a_tool_has_put_into_deps_or_returned(replay, monkeypatch):
    async def adds(ctx: RunContext[Cart]) -> Quota:
        ctx.deps.items.append(Quota(tokensLeft=1))
        return Quota(tokensLeft=1)

    async def after():
        monkeypatch.setitem(globals(), "Quota", create_model("Quota", __base__=Quota, tags=(list[str], [])))
        return await body()

    body = calling(adds)
    assert "items=[Quota(left=1, tags=[])]" in await replay(body, after)


class Quota(BaseModel):
    left: int = Field(0, alias="tokensLeft")


@dataclass
class Quotas(AbstractCapability[Any]):
    @durable_operation("read")
    async def read(self, ctx: RunContext[Any], tenant: str) -> Quota:
        return Quota(tokensLeft=7)

    async def before_run(self, ctx):
        effects.append((await self.read(ctx, ctx.deps)).left)


async def test_the_operation_of_a_capability_keeps_aliased_fields_and_is_matched_by_its_arguments(replay):
    agent = Agent(model(), name="a", capabilities=[Quotas(id="quotas"), Durable()])
    why = await replay(asking(agent, "hi", deps="ann"), asking(agent, "hi", deps="bob"))
    assert re.search(r"quotas\.read#1 .*other arguments", why)
    assert effects == [7, "m 0"]


async def test_a_handler_that_is_given_to_one_run_publishes_the_text_once(replay):
    await replay(asking(agent_of(model()), "hi", event_stream_handler=publish_text))
    assert "".join(await read(replay.run)) == "m says hi "


def test_a_part_that_release_0_3_0_has_stored_is_read_although_the_program_has_a_class_of_that_name():
    namesake = type("Part", (tuple,), {})
    (part,) = Reader(Memory(None), {}).values([["fixed", "actorkit.workflow.parts:Part", [0, "a"]]])
    assert not isinstance(part, namesake)
    assert isinstance(part, Part)
    assert part.value == "a"
