"""A closure's outcome is matched by what it has captured, and the closure cannot change the workflow unnoticed."""

import asyncio
import time
import uuid
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial

import msgspec
import pytest

from actorkit import Run, publish, step, step_key, workflow
from actorkit.workflow.function.step_inputs import fingerprint
from actorkit.workflow.function.variables import Memory
from actorkit.workflow.model.outcomes import Request, StepOutcome, decode_outcomes, encode_outcomes
from actorkit.workflow.storage import transitions
from tests.workflow.kit import Approval, assert_names, effects, no_effects, reaches, read

pytestmark = pytest.mark.thorough

__all__ = ["no_effects"]

deployed = {}


@workflow(name="captures-any")
async def any_run(run: Run) -> str:
    result = await deployed["body"](run, deployed["data"])
    await run.wait(Approval)
    return str(result)


@pytest.fixture
def across_a_deploy(actor_system):
    """Runs ``body`` with one value until it waits, and replays it with another. Returns the result or the reason."""

    async def across_a_deploy(body, before=None, after=None):
        deployed.update(body=body, data=before)
        run = (await actor_system()).get(any_run, "r")
        await run.start()
        for data in (after, None):
            while (status := await run.status()).phase == "running":
                await asyncio.sleep(0.1)
            if status.phase != "waiting":
                return status.why or await run.result()
            deployed["data"] = data
            await run.signal(Approval())
        raise AssertionError("The run still waits.")

    return across_a_deploy


async def echo(value):
    effects.append(step_key())
    return str(value)


async def in_a_loop(run, tickets):
    return [await run.step("echo", lambda: echo(each)) for each in tickets]  # noqa: B023 - awaited at once


async def with_defaults(run, tickets):
    return await asyncio.gather(*(run.step("echo", lambda each=each: echo(each)) for each in tickets))


async def with_partial(run, tickets):
    return [await run.step("echo", partial(echo, each)) for each in tickets]


async def with_a_local_step(run, tickets):
    async def one(ticket):
        @step(name="echo")
        async def local() -> str:
            return str(ticket)

        return await local()

    return [await one(each) for each in tickets]


async def from_a_factory(run, tickets):
    return [await run.step("echo", echoing(each)) for each in tickets]


def echoing(value):
    return lambda: echo(value)


@dataclass
class Ticket:
    title: str


@pytest.mark.parametrize("body", [in_a_loop, with_defaults, with_partial, with_a_local_step, from_a_factory])
@pytest.mark.parametrize("tickets", [["a", "b"], [uuid.UUID(int=1), uuid.UUID(int=2)], [Ticket("a"), Ticket("b")]])
async def test_closures_that_have_changed_places_hold_the_run(across_a_deploy, body, tickets):
    assert_names(await across_a_deploy(body, tickets, tickets[::-1]), "Non-determinism", "echo#1", "other arguments")


@pytest.mark.parametrize(
    ("before", "after"), [("a", "b"), (1, 2), (9.99, 19.99), ([1], [1, 2]), (Ticket("a"), Ticket("b"))]
)
async def test_a_replaced_value_holds_the_run(across_a_deploy, before, after):
    assert_names(await across_a_deploy(in_a_loop, [before], [after]), "Non-determinism", "echo#1", "other arguments")


@pytest.mark.parametrize("body", [in_a_loop, with_partial, with_a_local_step, from_a_factory])
@pytest.mark.parametrize("tickets", [[uuid.UUID(int=1), uuid.UUID(int=2)], [Ticket("a"), Ticket("b")]])
async def test_a_new_step_does_not_repeat_the_work_of_a_stored_one(across_a_deploy, body, tickets):
    assert_names(await across_a_deploy(body, tickets[:1], tickets[::-1]), "Non-determinism", "echo#1")
    assert len(effects) <= 1


@pytest.mark.parametrize("shape", [lambda each: each, lambda each: [each, uuid.uuid4()]], ids=["alone", "traced"])
@pytest.mark.parametrize("index", [0, 1])
@pytest.mark.parametrize(
    "make",
    [
        lambda n: uuid.UUID(int=n),
        lambda n: f"seller {n:032x}",
        lambda n: datetime(2020, 1, n, tzinfo=UTC),
        lambda n: datetime.fromisoformat(f"2020-01-0{n}"),
        lambda n: timedelta(hours=n),
        lambda n: n / 7,
    ],
)
async def test_ids_and_times_from_the_history_must_not_change(across_a_deploy, make, index, shape):
    async def load():
        return [make(1), make(2)]

    async def body(run, index):
        value = shape((await run.step("load", load, returns=list[type(make(1))]))[index])
        trace = uuid.uuid4()
        return await run.step("echo", lambda: echo((value, trace)))

    assert ("Non-determinism" in await across_a_deploy(body, 0, index)) == bool(index)


async def test_times_generated_ids_clients_and_outer_variables_may_differ(across_a_deploy):
    calls, is_broken = [], False

    async def body(run, _):
        began, now, trace, client = time.time(), datetime.now(UTC), f"trace {uuid.uuid4()}", object()

        async def call():
            nonlocal is_broken
            calls.append((began, now, trace, client, run))
            is_broken = not is_broken
            return len(calls)

        return [await run.step("call", call) for _ in range(3)]

    assert await across_a_deploy(body) == "[1, 2, 3]"


async def test_a_deploy_may_rename_a_variable_capture_another_and_add_a_field(across_a_deploy):
    wider = make_dataclass("Wider", ["title", ("urgent", bool, field(default=False))])

    async def body(run, is_new):
        if not is_new:
            ticket = Ticket("a")
            return await run.step("echo", lambda: echo(ticket.title))
        renamed, suffix = wider("a"), "!"
        return await run.step("echo", lambda: echo(renamed.title + suffix))

    assert await across_a_deploy(body, False, True) == "a"


async def test_about_is_compared_in_place_of_the_captured_values(across_a_deploy):
    async def body(run, token):
        return await run.step("echo", lambda: echo(token), about="login")

    assert await across_a_deploy(body, "old", "new") == "old"


@pytest.mark.parametrize("how", ["seen", "count", "ticket"])
async def test_a_closure_that_changes_a_variable_holds_the_run(across_a_deploy, how):
    async def body(run, _):
        seen, count, ticket = [], 0, Ticket("a")

        async def change():
            nonlocal count
            if how == "seen":
                seen.append(1)
            count += how == "count"
            ticket.title += "!" * (how == "ticket")

        await run.step("change", change)
        return seen, count, ticket

    assert_names(await across_a_deploy(body), "HoldRun", f"variable `{how}`")


async def test_a_closure_may_change_a_variable_in_a_run_that_an_earlier_release_began(across_a_deploy, monkeypatch):
    async def body(run, _):
        tries = []

        async def count():
            tries.append(1)
            return len(tries)

        return await run.step("count", count, returns=int)

    monkeypatch.setattr(transitions, "RULES", 2)
    assert await across_a_deploy(body) == "1"


async def test_the_workflow_function_may_change_a_variable_while_a_closure_runs(across_a_deploy):
    async def body(run, _):
        seen = []

        async def slow():
            await asyncio.sleep(5)
            return len(seen)

        task = asyncio.create_task(run.step("slow", slow))
        await asyncio.sleep(1)
        seen.append(1)
        return await task

    assert await across_a_deploy(body) == "1"


async def test_ids_that_a_closure_draws_do_not_shift_those_of_the_function(across_a_deploy):
    async def body(run, _):
        drawn = await run.step("draw", lambda: echo(run.new_id()))
        own = run.new_id()
        return drawn != own == await run.step("echo", lambda: echo(own))

    assert await across_a_deploy(body) == "True"


@pytest.mark.parametrize("call", [lambda run: run.commit(), lambda run: run.again(any_run)])
async def test_a_closure_that_steers_its_run_holds_it(across_a_deploy, call):
    async def body(run, _):
        await run.step("steer", lambda: echo(call(run)))

    assert_names(await across_a_deploy(body), "RuntimeError", "outside", "workflow function")


async def test_both_ways_to_publish_work_in_the_function_and_in_a_closure(actor_system):
    @workflow(name="captures-publishing")
    async def publishing(run: Run) -> None:
        async def say():
            run.publish("b")

        publish("a")
        await run.step("say", say)
        await run.wait(Approval)
        publish("c")
        run.publish("d")

    run = (await actor_system()).get(publishing, "r")
    await run.start()
    await reaches(run, "waiting")
    await run.signal(Approval())
    await run.result()
    assert await read(run) == ["a", "b", "c", "d"]


async def test_after_a_rewind_only_a_closure_with_other_values_gets_another_key(actor_system):
    deployed.update(body=in_a_loop, data=["a", "b"])
    run = (await actor_system()).get(any_run, "r")
    await run.start()
    await reaches(run, "waiting")
    deployed["data"] = ["c", "b"]
    await run.signal(Approval())
    await reaches(run, "held")
    await run.rewind("echo#1")
    assert await run.result() == "['c', 'b']"
    assert (effects[2] == effects[0], effects[3] == effects[1]) == (False, True)


def test_release_0_2_0_and_this_one_read_the_outcomes_of_each_other():
    class Released(msgspec.Struct, array_like=True):
        name: str
        number: int
        digest: bytes
        at_us: int
        reply: bytes
        refusal: bytes

    fields = "echo", 1, b"d", 5, b"r", b""
    stored = encode_outcomes([StepOutcome(*fields, Request((b"s",), b"e"))])
    assert msgspec.msgpack.decode(stored, type=list[Released]) == [Released(*fields)]
    assert decode_outcomes(encode_outcomes([Released(*fields)])) == [StepOutcome(*fields, None)]


def test_stored_digests_are_the_same_in_every_process_and_release():
    value = [{"b", "a", "é"}, {"y": 1.5, "x": None}, Ticket("t"), b"\xff", 2**70, Decimal("1.50"), date(2027, 1, 1)]
    assert fingerprint(Memory(None), [*value, datetime.now(UTC), f"at {datetime.now(UTC)}"]).hex() == "7a507d342480af7c"
