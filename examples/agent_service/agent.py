"""The agent: its tools, the approval of refunds, and the metering of each model request."""

import asyncio
import os
from dataclasses import dataclass
from typing import Final

from pydantic import BaseModel
from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults, ModelResponse, RunContext, ToolDenied
from pydantic_ai.capabilities import AbstractCapability, HandleDeferredToolCalls, WrapModelRequestHandler
from pydantic_ai.models import ModelRequestContext, infer_model

from actorkit import Limit, Rule, current_run
from actorkit.pydantic_ai import Durable, publish_text
from examples.agent_service.outside import send
from examples.agent_service.scripted import scripted_model
from examples.agent_service.tenants import Tenant

_APPROVAL_TIMEOUT_S: Final = 24 * 3600

model_requests = Limit("agent-model-requests", each_key=Rule(at_once=5))


@dataclass
class Caller:
    tenant: str


class Decision(BaseModel):
    """The signal that approves or denies a tool call."""

    approved: bool


class Metered(AbstractCapability[Caller]):
    """Runs in the workflow function, so each call of the tenant counts once, whatever crashes."""

    async def wrap_model_request(
        self, ctx: RunContext[Caller], *, request_context: ModelRequestContext, handler: WrapModelRequestHandler
    ) -> ModelResponse:
        run = current_run()
        tenant = run.get(Tenant, ctx.deps.tenant)
        # The permit covers one request, so a turn that waits for an approval holds none.
        async with model_requests(run, key=ctx.deps.tenant):
            await tenant.check_budget()
            response = await handler(request_context)
            await tenant.charge(run.id, response.usage.total_tokens)
        return response


async def ask_for_approval(_: RunContext[Caller], requests: DeferredToolRequests) -> DeferredToolResults:
    run, results = current_run(), DeferredToolResults()
    for call in requests.approvals:
        approval = run.new_id()
        run.publish({"approval": approval, "tool": call.tool_name, "arguments": call.args_as_json_str()})
        try:
            async with asyncio.timeout(_APPROVAL_TIMEOUT_S):
                approved = (await run.wait(Decision, about=approval)).approved
        except TimeoutError:
            approved = False
        results.approvals[call.tool_call_id] = approved or ToolDenied("The refund was not approved.")
    return results


agent = Agent(
    infer_model(os.environ.get("AGENT_MODEL") or scripted_model),  # A wrong name fails here, and not in each turn.
    name="support",
    deps_type=Caller,
    instructions="You answer questions about orders in a shop. Look an order up before you refund it. Be brief.",
    capabilities=[Metered(), HandleDeferredToolCalls(ask_for_approval), Durable(event_stream_handler=publish_text)],
)


@agent.tool_plain
async def look_up_order(order: int) -> str:
    """Returns the status of an order."""
    return f"Order {order} was delivered and cost 30 EUR."


@agent.tool(requires_approval=True)
async def refund(ctx: RunContext[Caller], order: int) -> str:
    """Pays the price of an order back."""
    await send("refund", f"{ctx.deps.tenant} refunds order {order}\n")
    return f"Order {order} is refunded."
