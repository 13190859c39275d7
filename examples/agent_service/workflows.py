"""The workflows: one turn of a conversation, and a tenant's nightly report."""

from datetime import datetime

from pydantic_ai import ModelMessagesTypeAdapter

from actorkit import Run, workflow
from actorkit.pydantic_ai import record_messages
from examples.agent_service.agent import Caller, agent
from examples.agent_service.conversations import Conversation
from examples.agent_service.outside import send
from examples.agent_service.tenants import Tenant, Usage


@workflow(name="agent_turn")
async def take_turn(run: Run, tenant: str, conversation_id: str, turn: str, question: str) -> str:
    conversation = run.get(Conversation, f"{tenant}:{conversation_id}")
    # If the turn is rejected, as by an empty budget, the compensation opens the conversation for the next question.
    await run.do(conversation.ask(turn, question), undo=conversation.abandon(turn))
    history = [each for old in await conversation.history() for each in ModelMessagesTypeAdapter.validate_json(old)]
    result = await agent.run(question, message_history=history, deps=Caller(tenant))
    await conversation.answer(turn, result.output, await record_messages(result))
    return result.output


@workflow(name="agent_report")
async def nightly_report(run: Run, tick: datetime, tenant: str) -> Usage:
    usage = await run.get(Tenant, tenant).close_period()
    await send("report", f"{tenant}, {tick:%Y-%m-%d}: {usage.tokens} tokens in {usage.requests} model requests\n")
    return usage
