"""What an operation of an agent asks, in terms that timestamps, ids and the wording of Pydantic AI do not affect.

The digests of subjects are stored, so what counts as a subject must never change.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from pydantic_ai import (
    BinaryContent,
    FileUrl,
    ModelMessage,
    ModelRequest,
    ModelResponse,
    RunContext,
    SystemPromptPart,
    TextContent,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UploadedFile,
    UserPromptPart,
)
from pydantic_ai.durable_exec import (
    CapabilityOperationParams,
    DynamicToolsetCallToolParams,
    ModelCompactMessagesParams,
    ModelRequestContextProjection,
    ModelRequestParams,
    ToolsetCallToolParams,
    ToolsetGetToolsParams,
    WorkspaceCallParams,
)

from actorkit.workflow.memory import Memory
from actorkit.workflow.outcomes import Request
from actorkit.workflow.requests import request_of

__all__ = ["conversation", "request_for"]


def request_for(memory: Memory, params: object) -> Request | None:
    """Returns the request of an operation; ``None`` for one that has no answer, such as the delivery of an event."""
    match params:
        case ModelRequestParams(messages=messages, run_context=ctx):
            return request_of(memory, [_newest(messages)], [_instructions(messages), _deps(memory, ctx)])
        case ToolsetCallToolParams() | DynamicToolsetCallToolParams():
            return request_of(memory, [[params.name, _arguments(params)]])
        case ModelCompactMessagesParams():
            return request_of(memory, [conversation(params.request_context.messages)])
        case CapabilityOperationParams():
            return request_of(memory, map(_argument, params.arguments.values()))
        case WorkspaceCallParams(call=call):
            return request_of(memory, [[call.method, call.path, call.destination, call.data, call.command]])
        case ToolsetGetToolsParams(ctx=ctx):
            return request_of(memory, [], _deps(memory, ctx))
        case _:
            return None


def conversation(messages: Sequence[ModelMessage]) -> list[object]:
    """Returns what the user, the model and the tools have said."""
    return [said for message in messages for said in _said(message)]


def _said(message: ModelMessage) -> Iterator[object]:
    for part in message.parts:
        if isinstance(part, UserPromptPart):
            yield ["user", _content(part.content)]
        elif isinstance(part, TextPart):
            yield ["model", part.content]
        elif isinstance(part, ToolCallPart):
            yield ["call", part.tool_name, part.args_as_dict()]
        elif isinstance(part, ToolReturnPart) and part.outcome == "success" and part.tool_kind is None:
            # Pydantic AI words the other results itself. The call before them shows that they are there.
            yield ["result", part.tool_name, _content(part.content)]


def _content(content: Any) -> object:
    match content:
        case list() | tuple():
            return [_content(each) for each in content]  # pyright: ignore[reportUnknownVariableType]
        case TextContent():
            return content.content
        case BinaryContent():
            return content.data
        case FileUrl():
            return content.url
        case UploadedFile():
            return content.file_id
        case _:
            return content


def _newest(messages: Sequence[ModelMessage]) -> list[object]:
    """The whole conversation for a new prompt. Later requests add only the last exchange to that prompt."""
    response = max((n for n, each in enumerate(messages) if isinstance(each, ModelResponse)), default=0)
    prompts = (n for n, each in enumerate(messages) if any(isinstance(part, UserPromptPart) for part in each.parts))
    prompt = max(prompts, default=response)
    return conversation(messages if prompt >= response else [messages[prompt], *messages[response:]])


def _instructions(messages: Sequence[ModelMessage]) -> list[object]:
    requests = [each for each in messages if isinstance(each, ModelRequest)]
    system = [part.content for each in requests for part in each.parts if isinstance(part, SystemPromptPart)]
    return [system, [each.instructions for each in requests[-1:]]]


def _deps(memory: Memory, ctx: RunContext[Any]) -> object:
    contents = memory.contents(ctx.deps, objects=True)
    return ctx.deps if contents is None else contents


def _arguments(params: ToolsetCallToolParams | DynamicToolsetCallToolParams) -> object:
    """The arguments as the model has sent them, so that a deploy may add a parameter with a default."""
    response = next((each for each in reversed(params.ctx.messages) if isinstance(each, ModelResponse)), None)
    calls = [] if response is None else response.tool_calls
    own = [call for call in calls if call.tool_call_id == params.ctx.tool_call_id]
    return own[0].args_as_dict() if len(own) == 1 else params.tool_args


def _argument(value: Any) -> object:
    if isinstance(value, ModelRequestContextProjection):
        return _newest(value.messages)
    items: Any = value if isinstance(value, list) else [value]  # pyright: ignore[reportUnknownVariableType]
    return conversation(items) if all(isinstance(each, ModelRequest | ModelResponse) for each in items) else value
