"""Pydantic AI agents in workflows: each model request and tool call is a step. Needs the ``pydantic-ai`` extra.

Start with ``durable``, the capability. ``steps`` runs and retries its operations, and ``requests`` says what each asks.
``results``, ``failures`` and ``usage`` store how they end; ``deps`` and ``changes`` store what they change.
``values`` stores objects with their classes.
``streaming`` publishes the model's text, and ``waiting`` waits for answers.
"""

from importlib.util import find_spec

from actorkit._util.extras import missing_package

if find_spec("pydantic_ai") is None:
    raise ModuleNotFoundError(
        missing_package("actorkit.pydantic_ai", "pydantic_ai", extra="pydantic-ai"), name="pydantic_ai"
    )

from actorkit.pydantic_ai.durable import Durable, record_messages
from actorkit.pydantic_ai.failures import AgentFailed
from actorkit.pydantic_ai.streaming import publish_text
from actorkit.pydantic_ai.waiting import Answer

__all__ = ["AgentFailed", "Answer", "Durable", "publish_text", "record_messages"]
