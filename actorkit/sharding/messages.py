"""Messages between regions: calls and their answers, and who owns a shard.

A call names the **tenure** by which its sender knows the owner: the epoch since which the shard has belonged to that
node alone. So tenures only grow, from owner to owner and at each owner. An owner takes only calls that name its present
tenure, and returns all others. So

- once a call was returned, none that was sent after it is taken before its sender knows, and none overtakes it;
- a copy of a call that was stuck on its way, or was left over at a former owner, never runs after another copy was sent
  elsewhere, and an owner need not look up whether a call that says it is the first copy has been run before.

::

    caller's region                                owner's region
        │ ◀─────────────────── ShardsOwned({shard: tenure}) │   to everybody, once it has acquired them
        │ ── RemoteCall(number, tenure, ...) ──────────▶ │
        │ ◀────────────────────────── RemoteReply(number) │   how it ended
        │ ◀─────────────────────── RemoteReturn(numbers) │   no answer here: the caller keeps the order
    former owner
        │ ── ShardReleased(shard) ─────────────────────▶ │   acquire it at once

Who has missed ``ShardsOwned`` reads it in the store, where each member says what it owns. A number belongs to one
sending of one call: what answers an earlier sending is ignored. Fields are only ever added at the end, with defaults,
so that two adjacent versions understand each other. Pure.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from actorkit.errors import (
    CallError,
    HandlerFailed,
    OutcomeUnknown,
    Overloaded,
    RecoveryFailed,
    Rejected,
    Unavailable,
)
from actorkit.ids import ENTITY_ID_MAX_CHARS, Trace
from actorkit.persistence.records import decode_outcome, encode_rejection

__all__ = ["Failure", "RemoteCall", "RemoteReply", "RemoteReturn", "ShardGivenUp", "ShardsOwned", "failure_of"]

TEXT_MAX_CHARS = 2_000
"""Longer explanations of errors are cut when they travel."""
REMAINING_MAX_S = 1e9
"""More time than that is not meant, and is refused."""

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Attempt = Annotated[int, msgspec.Meta(ge=1)]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=REMAINING_MAX_S)]
_EntityId = Annotated[str, msgspec.Meta(min_length=1, max_length=ENTITY_ID_MAX_CHARS)]


class RemoteCall(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="shard-call"):
    """A call on its way to the owner of its shard."""

    number: _Count
    """The number of this sending, given by the sender; the answer names it."""
    shard: _Count
    tenure: _Count
    """The tenure that it is meant for: under another one it is returned."""
    entity_type: str
    entity_id: _EntityId
    handler: str
    arguments: bytes
    """A MessagePack map by the names of the parameters, with every value."""
    command_id: str
    remaining_s: _Seconds
    """The time that remains for the call, less a margin for the way back."""
    attempt: _Attempt = 1
    """Greater than 1 when it may have been run before: then it is looked up by its command id."""
    key: str | None = None
    trace: Trace = Trace()
    age_s: _Seconds = 0.0
    """The time since its caller has begun it: no earlier attempt is older."""
    digest: bytes = b""
    """The digest of the call's meaning: a release that knows only some of its parts checks that they mean the same."""
    fence: tuple[_Count, _Count] | None = None
    """The shard of the run whose step this is, if any, and the epoch since which the sender has owned it."""
    stamp: _Count = 0
    """The sender's hybrid logical clock."""


class Failure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An error below ``CallError``, in the form that travels. ``kind`` says which; each uses the fields it has."""

    kind: str
    target: str = ""
    """The name of what was called, or of what was full; of a refusal its code."""
    why: str = ""
    """The cause; for an overload, the setting that raises the limit."""
    limit: int = 0
    retry_after_s: float = 0.0
    details: bytes = b""
    """The whole refusal as it is stored, if the error is one."""

    def error(self) -> CallError:
        """The error as it was raised. A kind that is not known here may mean anything."""
        known = _KINDS.get(self.kind)
        if known is not None:
            return known(self.target, self.why)
        if self.kind == _OVERLOADED:
            return Overloaded(self.target, limit=self.limit, retry_after_s=self.retry_after_s, setting=self.why)
        if self.kind == _REJECTED:
            try:
                refusal = decode_outcome(self.details).rejection()
                if refusal is not None:
                    return refusal
            except (msgspec.MsgspecError, ValueError, TypeError, RecursionError) as error:
                return OutcomeUnknown(
                    self.target, f"the call was rejected, but the rejection cannot be decoded: {error}"
                )
        return OutcomeUnknown(
            self.target, f"the call ended in {self.kind!r}, which this version does not know: {self.why}"
        )


class RemoteReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="shard-reply"):
    """The end of a call."""

    number: _Count
    reply: bytes = b""
    """Encoded by the handler's signature, unless it failed."""
    failure: Failure | None = None
    stamp: _Count = 0
    """The sender's hybrid logical clock."""


class RemoteReturn(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="shard-return"):
    """Calls that get no answer here. The sender sends them again, in order."""

    numbers: tuple[_Count, ...]
    acted: tuple[_Count, ...] = ()
    """The numbers of the calls that may have been stored: they go out as a further attempt."""


class ShardsOwned(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="shards-owned"):
    """Tells all nodes that the sender owns these shards, and takes calls under these tenures."""

    shards: dict[_Count, _Count]


class ShardGivenUp(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="shard-released"):
    """Tells the next owner that the shard is free to be acquired at once."""

    shard: _Count


_OVERLOADED = "overloaded"
_REJECTED = "rejected"
_KINDS: dict[str, type[Unavailable] | type[OutcomeUnknown]] = {
    "unavailable": Unavailable,
    "handler-failed": HandlerFailed,
    "recovery-failed": RecoveryFailed,
    "outcome-unknown": OutcomeUnknown,
}
_NAMES = {cls: kind for kind, cls in _KINDS.items()}


def failure_of(error: BaseException, target: str) -> Failure:
    """The form in which an error travels; a subclass that is not known travels as the nearest class that is.

    ``target`` names the entity, for errors that do not. A refusal whose details MessagePack cannot hold arrives as
    ``HandlerFailed``, as it does where the caller is in the same process.
    """
    if isinstance(error, Rejected):
        try:
            return Failure(_REJECTED, error.code, details=encode_rejection(b"", error))
        except (TypeError, ValueError, OverflowError, RecursionError) as unfit:
            return Failure(
                _NAMES[HandlerFailed], target, _text(f"its rejection {error.code!r} cannot be serialized: {unfit}")
            )
    if isinstance(error, Overloaded):
        return Failure(
            _OVERLOADED, _text(error.what), _text(error.setting), limit=error.limit, retry_after_s=error.retry_after_s
        )
    if isinstance(error, Unavailable | OutcomeUnknown):
        kind = next(_NAMES[cls] for cls in type(error).__mro__ if cls in _NAMES)
        return Failure(kind, _text(error.target), _text(error.why))
    return Failure(_NAMES[OutcomeUnknown], target, _text(f"{type(error).__name__}: {error}"))


def _text(text: str) -> str:
    return text[:TEXT_MAX_CHARS].encode(errors="replace").decode()
