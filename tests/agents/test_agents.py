"""Pydantic AI agents in workflows, on scripted models."""

import asyncio
import threading
from datetime import timedelta

import pytest
from pydantic import BaseModel
from pydantic_ai import Agent, DeferredToolResults, ModelMessagesTypeAdapter, ModelRetry, RunContext, UsageLimits
from pydantic_ai.capabilities import HandleDeferredToolCalls, ModelFallback
from pydantic_ai.exceptions import ModelAPIError, ModelHTTPError, ModelRateLimitError, UsageLimitExceeded
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel

from actorkit import ActorSystem, Rejected, RunCancelled, StepFailed, current_run, dependency, publish, step_key
from actorkit.pydantic_ai import AgentFailed, Answer, Durable, record_messages
from actorkit.testing import killed_everywhere, to
from tests.agents.kit import agent_of, any_run, model
from tests.workflow.kit import Approval, act, effects, no_effects, reaches, read, restarted, take_back

__all__ = ["no_effects"]


@dependency
def forecast() -> str:
    return "real"


async def weather(city: str) -> str:
    effects.append(f"weather {step_key() and city}")
    return await forecast.get()


async def test_requests_and_tool_calls_are_steps_that_a_replay_does_not_repeat(actor_system, runs):
    agent = agent_of(model(("weather", {"city": "Oslo"})), tools=[weather], stream=True)

    @runs
    async def _(run):
        result = await agent.run("hi")
        messages = await act(await record_messages(result))
        await run.wait(Approval)
        return f"{result.output}{len(ModelMessagesTypeAdapter.validate_json(messages))}"

    system = await actor_system(dependencies=[forecast.override("sunny")])
    await system.get(any_run, "r").start()
    await reaches(system.get(any_run, "r"), "waiting")
    run = (await restarted(actor_system, system)).get(any_run, "r")
    await run.signal(Approval())
    assert await run.result() == "m says sunny 4"
    assert effects[:-1] == ["m 0", "weather Oslo", "m 1"]
    assert await read(run) == ["m ", "says ", "sunny "]


@pytest.mark.slow
def test_no_finished_request_is_repeated_wherever_the_process_dies(runs):
    runs(agent_of(model(("weather", {"city": "Oslo"})), tools=[weather], stream=True))

    async def before(_):
        effects.clear()

    async def check(system):
        run = system.get(any_run, "r")
        assert await run.result() == "".join(await read(run)) == "m says real "
        assert [each for n, each in enumerate(effects) if each not in effects[n + 1 : n + 2]] == [
            "m 0",
            "weather Oslo",
            "m 1",
        ]
        assert len(effects) <= 4

    assert len(killed_everywhere(to(any_run, "r").start(), before=before, check=check).boundaries) > 8


async def test_outside_of_a_workflow_the_agent_runs_as_usual():
    assert (await agent_of(model()).run("hi")).output == "m says hi"


class Verdict(BaseModel):
    score: int


async def test_plain_def_callbacks_run_in_the_workflow_and_plain_def_tools_in_the_pool(runs):
    agent = agent_of(
        model(("where",), ("final_result", {"score": 0}), ("final_result", {"score": 3})), output_type=Verdict
    )

    @agent.instructions
    def instructions() -> str:
        return f"run {current_run().id}"

    @agent.tool_plain
    def where() -> str:
        publish(threading.current_thread().name)
        return "here"

    @agent.output_validator
    def positive(verdict: Verdict) -> Verdict:
        if not verdict.score:
            raise ModelRetry("again")
        return verdict

    @runs
    async def _(run):
        result = await agent.run("hi")
        return f"{result.all_messages()[0].instructions} {result.output.score}"

    async with ActorSystem() as system, asyncio.timeout(60):
        assert await system.get(any_run, "r")() == "run r 3"
        assert await read(system.get(any_run, "r")) == ["actorkit-step_0"]


@pytest.mark.parametrize("channels", [("pro", "con"), ("", "")])
async def test_two_agents_stream_in_one_run(actor_system, runs, channels):
    agent = agent_of(model(), stream=True)

    @runs
    async def _(run):
        await asyncio.gather(*(agent.run(str(n), metadata={"actorkit_channel": c}) for n, c in enumerate(channels)))
        return ""

    run = (await actor_system()).get(any_run, "r")
    await run()
    texts = ["".join(await read(run, channel)) for channel in dict.fromkeys(channels)]
    assert texts == (["m says 0 ", "m says 1 "] if channels[0] else ["m says 0 m says 1 "])
    assert effects == ["m 0", "m 0"]


# ------------------------------------------------------------------------------------------------------------- errors


@pytest.mark.parametrize(("status", "requests"), [(400, 1), (401, 1), (404, 1), (408, 3), (429, 3), (500, 3)])
async def test_a_failed_request_rejects_the_run_and_is_retried_only_if_that_can_help(
    actor_system, runs, status, requests
):
    agent = agent_of(model(errors=[ModelHTTPError(status, "m", {"why": "\0"})] * 9), attempts=3)

    @runs
    async def _(run):
        await run.do(act("reserve"), undo=take_back)
        return (await agent.run("hi")).output

    with pytest.raises(AgentFailed) as failed:
        await (await actor_system()).get(any_run, "r")()
    assert failed.value.details == {"error": "ModelHTTPError", "status_code": status}
    assert effects == ["reserve", *["m 0"] * requests, "not reserve"]


async def test_retries_back_off_and_respect_retry_after(actor_system, runs):
    errors = [ModelHTTPError(500, "m"), ModelHTTPError(500, "m"), ModelHTTPError(429, "m", retry_after=30)]
    runs(agent_of(model(errors=errors)))
    run, loop = (await actor_system()).get(any_run, "r"), asyncio.get_running_loop()
    began = loop.time()
    assert await run() == "m says hi"
    assert loop.time() - began == pytest.approx(1 + 2 + 30, abs=0.5)


async def test_the_workflow_can_catch_the_original_error_also_on_replay(actor_system, runs):
    limited = ModelHTTPError.for_category(
        ModelRateLimitError, status_code=429, model_name="m", body="x" * 2_000_000, headers={"set-cookie": "secret"}
    )
    agent = agent_of(model(errors=[limited]), attempts=1)

    @runs
    async def _(run):
        try:
            return (await agent.run("hi")).output
        except ModelRateLimitError as error:
            await run.wait(Approval)
            return f"{error.status_code} {error.model_name} {error.headers}"

    run = (await actor_system()).get(any_run, "r")
    await run.start()
    await reaches(run, "waiting")
    await run.signal(Approval())
    assert await run.result() == "429 m None"
    assert effects == ["m 0"]


async def test_a_fallback_sees_the_status_code(actor_system, runs):
    def on_401(error: Exception) -> bool:
        return error.status_code == 401

    spare = model(name="spare")
    durable = Durable(models={"spare": spare})
    first = model(errors=[ModelHTTPError(401, "m")])
    runs(Agent(first, name="a", capabilities=[ModelFallback(spare, fallback_on=on_401), durable]))
    assert await (await actor_system()).get(any_run, "r")() == "spare says hi"
    assert effects == ["m 0", "spare 0"]


async def test_a_run_is_rejected_when_all_fallback_models_fail(actor_system, runs):
    runs(agent_of(FallbackModel(*(model(errors=[ModelHTTPError(401, name)], name=name) for name in "xy"))))
    with pytest.raises(AgentFailed, match="401"):
        await (await actor_system()).get(any_run, "r")()
    assert effects == ["x 0", "y 0"]


async def test_the_text_of_a_broken_stream_is_taken_back(actor_system, runs):
    async def stream(messages, info):
        yield "half an "
        raise ModelAPIError("m", "connection lost")

    runs(agent_of(FunctionModel(stream_function=stream), stream=True, attempts=2))
    run = (await actor_system()).get(any_run, "r")
    with pytest.raises(AgentFailed, match="connection lost"):
        await run()
    assert await read(run) == []


async def test_a_usage_limit_rejects_the_run(actor_system, runs):
    agent = agent_of(model(("weather", {"city": "Oslo"})), tools=[weather])
    runs(lambda run: agent.run("hi", usage_limits=UsageLimits(request_limit=1)))
    with pytest.raises(AgentFailed) as failed:
        await (await actor_system()).get(any_run, "r")()
    assert failed.value.details["error"] == UsageLimitExceeded.__name__


@pytest.mark.parametrize(("error", "calls"), [(OSError("down"), 2), (Rejected("down"), 1)])
async def test_a_failing_tool_ends_as_any_step_does(actor_system, runs, error, calls):
    async def broken() -> str:
        effects.append(step_key())
        raise error

    runs(agent_of(model(("broken",)), tools=[broken], attempts=2))
    with pytest.raises(StepFailed if calls == 2 else Rejected, match="down"):
        await (await actor_system()).get(any_run, "r")()
    assert effects[1:] == [effects[1]] * calls


async def test_a_tool_result_that_cannot_be_stored_holds_the_run_until_it_is_rewound(actor_system, runs):
    results = [object(), "fixed"]

    async def odd() -> object:
        return results.pop(0)

    runs(agent_of(model(("odd",)), tools=[odd]))
    run = (await actor_system()).get(any_run, "r")
    await run.start()
    status = await reaches(run, "held")
    assert "UserError" in status.why
    await run.rewind(status.step)
    assert await run.result() == "m says fixed"


async def test_cancelling_the_run_stops_the_stream(actor_system, runs):
    runs(agent_of(model(), stream=True))
    run = (await actor_system()).get(any_run, "r")
    await run.start()
    await anext(run.parts())
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    assert await read(run) == ["m "]


# ---------------------------------------------------------------------------------------------------------- approvals


def refunding(handler, **options):
    agent = agent_of(model(("refund", {"cents": 5})), HandleDeferredToolCalls(handler, **options), stream=True)

    @agent.tool_plain(requires_approval=True)
    async def refund(cents: int) -> str:
        effects.append(f"refund {cents}")
        return "refunded"

    return agent


async def test_an_approval_is_a_signal_and_the_waiting_run_leaves_memory(actor_system, runs):
    async def ask(ctx, requests):
        approval = await current_run().wait(Approval, about=requests.approvals[0].tool_call_id)
        return requests.build_results(approve_all=bool(approval.by))

    runs(refunding(ask))
    system = await actor_system()
    await system.get(any_run, "r").start()
    await reaches(system.get(any_run, "r"), "waiting")
    assert (system.runner.under_way, effects) == (0, ["m 0"])
    run = (await restarted(actor_system, system, down_s=86_400)).get(any_run, "r")
    await run.signal(Approval("eve"), about="call-0")
    assert await run.result() == "m says refunded "
    assert effects == ["m 0", "refund 5", "m 1"]


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (Answer.of(DeferredToolResults(approvals={"call-0": True})), "refunded"),
        (Answer(error="nobody is in"), "nobody is in"),
        (Answer("{"), "not valid JSON"),
        (None, "within 1 day"),
    ],
)
async def test_a_resume_token_is_resolved_by_an_answer(actor_system, runs, answer, said):
    tokens = []

    async def ask(ctx, requests, token):
        tokens.append(token)

    runs(refunding(ask, timeout=timedelta(days=1)))
    run = (await actor_system()).get(any_run, "r")
    await run.start()
    await reaches(run, "waiting")
    with pytest.raises(Rejected):
        await run.signal(Answer(), about="another token")
    if answer is not None:
        await run.signal(answer, about=tokens[0])
    await asyncio.sleep(86_400)
    assert said in await run.result()
    assert (len(tokens), "refund 5" in effects) == (1, said == "refunded")


async def test_a_tool_that_is_not_durable_runs_in_the_workflow_function(actor_system, runs):
    helper = Agent(model(name="helper"), name="helper", capabilities=[Durable()])
    agent = agent_of(model(("delegate",)))

    @agent.tool(durable=False)
    async def delegate(ctx: RunContext) -> str:
        answer = await helper.run("task", usage=ctx.usage)
        return f"{answer.output} for {(await current_run().wait(Approval)).by}"

    runs(agent)
    run = (await actor_system()).get(any_run, "r")
    await run.start()
    await reaches(run, "waiting")
    await run.signal(Approval("eve"))
    assert await run.result() == "m says helper says task for eve"
    assert effects == ["m 0", "helper 0", "m 1"]


async def test_a_replay_has_the_retries_and_the_usage_that_tools_have_caused(actor_system, runs):
    helper = Agent(model(name="helper"))
    agent = agent_of(model(("delegate", {"task": ""}), ("delegate", {"task": "count"})))

    @agent.tool
    async def delegate(ctx: RunContext, task: str) -> str:
        if not task:
            raise ModelRetry("name a task")
        return (await helper.run(task, usage=ctx.usage)).output

    @runs
    async def _(run):
        result = await agent.run("hi")
        await act(repr(result.usage))  # Another usage on replay would hold the run.
        await run.wait(Approval)
        return f"{result.output} in {result.usage.requests} requests"

    run = (await actor_system()).get(any_run, "r")
    await run.start()
    await reaches(run, "waiting")
    await run.signal(Approval())
    assert await run.result() == "m says helper says count in 4 requests"
    assert effects[:-1] == ["m 0", "m 1", "helper 0", "m 2"]
