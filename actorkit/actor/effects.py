"""Messages from an entity's handler to a plain actor. They leave with the handler's reply, once it is durable."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any

from actorkit._util.deprecation import warn_deprecated
from actorkit.errors import Overloaded


class _Done:
    def __await__(self) -> Generator[None, None, None]:
        yield from ()


def tell_when_durable(decision: Any, ref: Any, message: object, when_full: object) -> Any:
    """Add the message to the decision's effects, and return an awaitable that is already complete.

    ``when_full`` is the reason of the dead letter that a full mailbox makes of the message.
    """
    advice = "it is lost in a crash; use self.send(...) to an entity, or tell the actor after the call has returned"
    warn_deprecated("A message from a handler to a plain actor", since="0.2.0", advice=advice)

    def tell() -> None:
        try:
            ref.tell(message)
        except Overloaded:
            ref.mailbox.bury(message, when_full)

    effects: list[Callable[[], None]] = decision.effects or []
    effects.append(tell)
    decision.effects = effects
    return _Done()
