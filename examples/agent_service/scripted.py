"""A scripted model, so that the service runs without a provider. It looks up an order, and refunds it on request."""

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator

from pydantic_ai import ModelMessage, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel


async def _respond(messages: list[ModelMessage], _: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    questions = [str(part.content) for each in messages for part in each.parts if isinstance(part, UserPromptPart)]
    order = re.search(r"\d{1,9}", questions[-1])
    last = messages[-1].parts[-1]
    result = last if isinstance(last, ToolReturnPart) else None
    print(f"scripted model: request after {result.tool_name if result else 'the question'}", flush=True)

    if order and result is None:
        yield {0: DeltaToolCall("look_up_order", json.dumps({"order": int(order[0])}))}
    elif order and result and result.tool_name == "look_up_order" and "refund" in questions[-1].lower():
        yield {0: DeltaToolCall("refund", json.dumps({"order": int(order[0])}))}
    else:
        news = result.content if result else "Ask me about an order, by its number."
        for word in f"{news} That was question {len(questions)} of this conversation.".split():
            yield f"{word} "
            await asyncio.sleep(float(os.environ.get("AGENT_WORD_DELAY_S", "0.2")))


scripted_model = FunctionModel(stream_function=_respond, model_name="scripted")
