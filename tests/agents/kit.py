"""Scripted models and a workflow that runs any agent."""

import asyncio
import json

from pydantic_ai import Agent, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from actorkit import Run, workflow
from actorkit.pydantic_ai import Durable, publish_text
from tests.workflow.kit import effects

body = None
"""The function of ``any_run``, which the ``runs`` fixture sets."""


@workflow(name="agents-any")
async def any_run(run: Run) -> str:
    return await body(run)


def model(*calls, errors=(), name="m"):
    """Raises the errors, calls the tools one per response, and then answers with the last message that it got."""
    errors = list(errors)

    async def respond(messages, info):
        turn = sum(isinstance(message, ModelResponse) for message in messages)
        effects.append(f"{name} {turn}")
        if errors:
            raise errors.pop(0)
        if turn < len(calls):
            return ModelResponse([ToolCallPart(*calls[turn], tool_call_id=f"call-{turn}")])
        return ModelResponse([TextPart(f"{name} says {messages[-1].parts[-1].content}")])

    async def stream(messages, info):
        (part,) = (await respond(messages, info)).parts
        if isinstance(part, ToolCallPart):
            yield {0: DeltaToolCall(part.tool_name, json.dumps(part.args or {}), tool_call_id=part.tool_call_id)}
        else:
            for word in part.content.split():
                yield f"{word} "
                await asyncio.sleep(1)

    return FunctionModel(respond, stream_function=stream, model_name=name)


def agent_of(model, *capabilities, stream=False, attempts=5, **options):
    durable = Durable(event_stream_handler=publish_text if stream else None, attempts=attempts)
    return Agent(model, name="a", capabilities=[*capabilities, durable], **options)
