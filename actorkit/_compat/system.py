"""``Message`` and the call that it describes, for the deprecated ``ActorSystem.ask()``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from actorkit.errors import ConfigurationError
from actorkit.ids import PersistenceId, Trace
from actorkit.persistence.calls import Call, Handler
from actorkit.persistence.commands import Method

if TYPE_CHECKING:
    from actorkit.sharding.region import Region


class Message(msgspec.Struct, frozen=True, omit_defaults=True):
    """Deprecated: call the handler on a reference. ``arguments`` is a MessagePack array in the parameters' order."""

    type: str
    id: str
    handler: str
    arguments: bytes
    command_id: str = ""
    key: str | None = None
    deadline_s: float | None = None
    attempt: int = 1
    trace: Trace = Trace()


async def ask(region: Region, message: Message) -> Any:
    """Call the handler that the message names, and return its reply."""
    if not message.handler:
        raise ConfigurationError(f"{message.type} has no handler without a name.")
    handler = region.handler(message.type, message.handler)
    pid = PersistenceId.checked(message.type, message.id)
    # Checks the key and the deadline.
    Method[..., Any](region, pid, handler, None, None).options(
        idempotency_key=message.key, deadline_s=message.deadline_s
    )
    args = _decode_array(handler, message.arguments)
    call: Call[Any] = Call(region, pid, handler, args, message.key, message.deadline_s)
    call.command_id, call.attempt, call.trace = message.command_id, message.attempt, message.trace
    return await call


def _decode_array(handler: Handler, arguments: bytes) -> tuple[Any, ...]:
    signature = handler.signature
    names = signature.as_record().__struct_fields__[:-1]
    try:
        values = msgspec.msgpack.decode(arguments, type=list[msgspec.Raw])
    except msgspec.MsgspecError as error:
        raise TypeError(f"The arguments of {signature.where} are not a MessagePack array: {error}") from error
    if len(values) > len(names):
        raise TypeError(f"{signature.where} takes at most {len(names)} arguments, not {len(values)}.")
    return signature.decode(msgspec.msgpack.encode(dict(zip(names, values, strict=False))))
