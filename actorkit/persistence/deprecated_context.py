"""The deprecated members of an entity's ``self.context``.

They are the timers and ``system`` of 0.1.0, and the members of ``Decision``, which was the context's type up to 0.2.0.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from actorkit._util.deprecation import deprecated, removal_message, warn_deprecated
from actorkit.errors import Rejected
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import Reminder, StreamOrigin
from actorkit.persistence.calls import NOWHERE, Call, Handler
from actorkit.persistence.commands import EntityReference, HandlerDeclaration
from actorkit.persistence.decision import Decision, current_decision
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.deprecated_declarations import INSTEAD_OF_WAITING
from actorkit.persistence.extension.stream_starts import StartsStream
from actorkit.persistence.kinds import COMMAND
from actorkit.persistence.messages import BUILT_IN_COMMANDS
from actorkit.persistence.reminders import set_reminder
from actorkit.serialization.encoding import Encoding
from actorkit.serialization.signatures import Signature

_DURABLE: Final = "the timer is a reminder now, so it survives restarts"
_USE_REMIND: Final = f"{_DURABLE}; use self.remind(name, self.command(...), after=timedelta(...))"
_REMIND_AGAIN: Final = f"{_DURABLE}; let the command call self.remind(...) for its next run"
_USE_SEND: Final = "use self.send(self.get(Other, id).command(...)), or a @workflow"
_INTERNAL: Final = "it is internal; use now, now_us, new_id, idempotency_key, metadata or log"


class _Internal:
    """A deprecated attribute of ``self.context``, which warns and forwards to the handler's ``Decision``."""

    def __init__(self, target: str = "") -> None:
        """Forward to the ``Decision`` attribute named ``target``, by default the one with this attribute's name."""
        self._name = self._target = target

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self._name = name
        self._target = self._target or name

    def __get__(self, context: DeprecatedContext | None, owner: type[Any]) -> Any:
        if context is None:
            return self
        return getattr(context.__decision_for__(self._name), self._target)

    def __set__(self, context: DeprecatedContext, value: Any) -> None:
        setattr(context.__decision_for__(self._name), self._target, value)


class DeprecatedContext:
    """The deprecated members of ``EntityContext``, in a base class that type checkers do not see."""

    __slots__ = ()

    _decision: Decision

    def __decision_for__(self, member: str) -> Decision:
        """Warn that ``context.<member>`` is deprecated, and return the ``Decision`` that holds its value."""
        warn_deprecated(f"context.{member}", since="0.3.0", advice=_INTERNAL)
        return self._decision

    def __dir__(self) -> list[str]:
        return [name for name in super().__dir__() if name.startswith("_") or name not in vars(DeprecatedContext)]

    @deprecated("context.once()", since="0.2.0", advice=_USE_REMIND)
    def once(self, name: str, delay_s: float, handler: Any, /, *args: Any, **kwargs: Any) -> None:
        """Call a handler after a delay."""
        if not delay_s >= 0:
            raise ValueError(f"A timer's delay cannot be negative, but it is {delay_s}.")
        decision = self._decision
        call = _own_call(decision, handler, args, kwargs)
        at_us = decision.time_us + _microseconds(delay_s)
        if call.handler.kind.is_sendable:
            _remind(decision, name, at_us, Call(NOWHERE, call.pid, call.handler, call.args))
        else:
            # A reminder cannot call a query directly.
            _repeat(decision, name, at_us, 0, call.handler.name, call.encoded_args)

    @deprecated("context.every()", since="0.2.0", advice=_REMIND_AGAIN)
    def every(self, name: str, interval_s: float, handler: Any, /, *args: Any, **kwargs: Any) -> None:
        """Call a handler at an interval."""
        if not interval_s > 0:
            raise ValueError(f"A timer's interval must be positive, but it is {interval_s}.")
        decision = self._decision
        call = _own_call(decision, handler, args, kwargs)
        interval_us = _microseconds(interval_s)
        _repeat(decision, name, decision.time_us + interval_us, interval_us, call.handler.name, call.encoded_args)

    @deprecated("context.cancel()", since="0.2.0", advice="use self.forget(name)")
    def cancel(self, name: str) -> None:
        """Cancel a timer."""
        _check_command(self._decision)
        self._decision.reminders[name] = Reminder(name, 0)

    @property
    @deprecated("context.system", since="0.2.0", advice=_USE_SEND)
    def system(self) -> Any:
        """The ``ActorSystem``, without the ability to call entities."""
        return _SystemInHandler(self._decision.entity)

    call = _Internal()
    effects = _Internal()
    encoded = _Internal()
    ending = _Internal("error")
    entity = _Internal()
    events = _Internal()
    has_decided = _Internal()
    made = _Internal()
    nested_context = _Internal()
    onward = _Internal("span_trace")
    over = _Internal("has_returned")
    reminders = _Internal()
    reply = _Internal()
    sends = _Internal()
    settles = _Internal()
    size_bytes = _Internal()
    time_us = _Internal()

    @property
    @deprecated("context.feature", since="0.3.0", advice=_INTERNAL)
    def feature(self) -> str | None:
        return next((each.feature for each in self._decision.attachments if each.feature), None)

    @property
    @deprecated("context.note", since="0.3.0", advice=_INTERNAL)
    def note(self) -> None:
        """Always ``None``. Only the built-in handlers of workflow runs ever set this attribute."""

    @property
    @deprecated("context.stream_origin", since="0.3.0", advice=_INTERNAL)
    def stream_origin(self) -> StreamOrigin | None:
        starts = (each for each in self._decision.attachments if isinstance(each, StartsStream))
        return next((StreamOrigin(each.sequence, deletes=each.deletes) for each in starts), None)

    @deprecated("context.caused()", since="0.3.0", advice=_INTERNAL)
    def caused(self) -> Any:
        return self._decision.caused()

    @deprecated("context.context_values()", since="0.3.0", advice="use context.metadata")
    def context_values(self) -> dict[str, str]:
        return self._decision.context_values()

    @deprecated("context.failure()", since="0.3.0", advice=_INTERNAL)
    def failure(self, error: BaseException) -> Exception:
        return self._decision.failure(error)

    @deprecated("context.log_fields()", since="0.3.0", advice="use context.log, whose lines have these fields")
    def log_fields(self) -> dict[str, str]:
        return self._decision.log_fields()

    @deprecated("context.run()", since="0.3.0", advice=_INTERNAL)
    def run(self, actor: Any) -> None:
        self._decision.run(actor)

    @deprecated("context.stored()", since="0.3.0", advice=_INTERNAL)
    def stored(self, call: object) -> tuple[str, bytes]:
        return self._decision.stored(call)


def _microseconds(seconds: float) -> int:
    """Convert a timer's delay to microseconds, at least 1: reminders of one name must differ in their times."""
    return max(round(min(seconds, 1e11) * 1_000_000), 1)


def _check_command(decision: Decision) -> None:
    if decision.has_returned or not decision.call.handler.kind.writes:
        what = f"A timer outside a running command ({decision.call.handler.signature.where})"
        advice = "timers are stored reminders now, so set and cancel them in a @command"
        raise RuntimeError(removal_message(what, since="0.1.1", advice=advice))


def _own_call(decision: Decision, declared: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call[Any]:
    entity = decision.entity
    handler = None
    if isinstance(declared, HandlerDeclaration):
        handler = entity.entity_type.handlers.get(declared.__name__)
    if handler is None:
        owner = entity.entity_type.cls.__name__
        raise TypeError(f"A timer of {owner} must call one of its handlers, as in {owner}.expire, not {declared!r}.")
    call: Call[Any] = Call(_NO_CALLS, entity.pid, handler, handler.signature.bind(args, kwargs))
    call.close()
    return call


def _remind(decision: Decision, name: str, at_us: int, call: Call[Any]) -> None:
    _check_command(decision)
    set_reminder(decision, name, at_us, decision.stored(call)[1])


def _repeat(decision: Decision, name: str, at_us: int, interval_us: int, command: str, arguments: bytes) -> None:
    _remind(decision, name, at_us, Call(NOWHERE, decision.entity.pid, _BEAT, (name, interval_us, command, arguments)))


def _beat(actor: Any, name: str, interval_us: int, command: str, arguments: bytes) -> Any:
    """Fire a deprecated timer: set its next reminder unless the interval is 0, then call the timer's handler."""
    decision = current_decision()
    assert decision.settles is not None
    handler = decision.entity.entity_type.by_stored_name.get(command)
    if handler is None:
        raise Rejected(f"The repeating timer {name!r} has ended because its command {command!r} no longer exists.")
    if interval_us:
        # Keep the rhythm, and skip the beats that were missed.
        late_us = decision.time_us - decision.entity.ahead_us(decision.time_us) - decision.settles.number
        next_us = decision.time_us + interval_us - max(late_us, 0) % interval_us
        _repeat(decision, name, next_us, interval_us, command, arguments)
    following = dict(decision.reminders)
    try:
        return handler.invoke(actor, *handler.signature.decode(arguments))
    except Rejected as rejection:
        # A rejected reminder is not set again, but a rejection must not end the timer.
        if decision.events:
            # Only a failure discards the emitted events and keeps the reminder.
            raise RuntimeError(f"{command} emitted events and was then rejected: {rejection}") from rejection
        for call in decision.made:
            call.close()
        decision.sends.clear()
        decision.effects = ()
        decision.reminders = following
        return None


class _UnstoredReply(Encoding):
    """A reply encoding for timers that stores nothing, but lets ``given(...)`` tests see the handler's reply."""

    def store(self, value: Any, name: str = "", limit_depth: bool = True, encoded: bytes = b"") -> tuple[bytes, Any]:
        return b"", value


# Stored reminders carry this name, which no method can have.
_BEAT: Final = Handler(COMMAND, Signature("context.every", _beat, {}), "(every)", _beat)
_BEAT.signature.reply = _UnstoredReply(None, "context.every")
BUILT_IN_COMMANDS[_BEAT.name] = _BEAT


class _SystemInHandler:
    """The ``ActorSystem`` as a handler sees it. Views work; calls to entities raise."""

    def __init__(self, entity: Any) -> None:
        self._entity = entity

    def get(self, cls: type[Any], id: str) -> EntityReference:
        entity_type = entity_type_of(cls)
        return EntityReference(_NO_CALLS, PersistenceId.checked(entity_type.name, id), entity_type.handlers)

    def singleton(self, cls: type[Any]) -> EntityReference:
        return self.get(cls, "singleton")

    def __getattr__(self, name: str) -> Any:
        if not hasattr(self._entity, "services"):
            what = "context.system in a given(...) test"
            raise RuntimeError(removal_message(what, since="0.1.1", advice="use the actor_system fixture"))
        return getattr(self._entity.services.system, name)


class _NoCalls:
    """A ``CallTarget`` that refuses every call, even if a task begins the call after the handler has failed."""

    def begin(self, call: Call[Any]) -> asyncio.Future[Any]:
        call.close()
        what = f"Awaiting {call.handler.name}() of {call.pid} in a handler"
        raise RuntimeError(removal_message(what, since="0.1.1", advice=INSTEAD_OF_WAITING))


_NO_CALLS: Final = _NoCalls()
