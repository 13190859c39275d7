"""The former members of an entity's ``self.context``: timers, which are reminders now, and ``system``."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from actorkit._compat.patching import extend
from actorkit._compat.system import system_of
from actorkit._compat.warning import deprecated, removed
from actorkit.errors import Rejected
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import Reminder
from actorkit.logs import here
from actorkit.persistence.calls import NOWHERE, Call, Handler
from actorkit.persistence.commands import EntityReference, HandlerDeclaration
from actorkit.persistence.decision import Decision
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.deprecated_declarations import INSTEAD_OF_WAITING
from actorkit.persistence.messages import BUILT_IN_COMMANDS
from actorkit.serialization.signatures import Signature

__all__ = ["DeprecatedContext"]

_DURABLE: Final = "the timer is a reminder now, so it survives restarts"


@extend(Decision)
class DeprecatedContext:
    """Members that are added to ``Decision``."""

    def once(self: Any, name: str, delay_s: float, handler: Any, /, *args: Any, **kwargs: Any) -> None:
        """Deprecated: use ``self.remind``."""
        deprecated("context.once()", f"{_DURABLE}; use self.remind(name, self.command(...), after=timedelta(...))")
        if not delay_s >= 0:
            raise ValueError(f"A timer's delay cannot be negative, but it is {delay_s}.")
        call, at_us = _own_call(self, handler, args, kwargs), self.time_us + _microseconds(delay_s)
        if call.handler.kind == "command":
            _remind(self, name, at_us, Call(NOWHERE, call.pid, call.handler, call.args))
        else:
            # A reminder cannot call a query directly.
            _repeat(self, name, at_us, 0, call.handler.name, call.encoded_args)

    def every(self: Any, name: str, interval_s: float, handler: Any, /, *args: Any, **kwargs: Any) -> None:
        """Deprecated: use a command that sets its own reminder again."""
        deprecated("context.every()", f"{_DURABLE}; let the command call self.remind(...) for its next run")
        if not interval_s > 0:
            raise ValueError(f"A timer's interval must be positive, but it is {interval_s}.")
        call, interval_us = _own_call(self, handler, args, kwargs), _microseconds(interval_s)
        _repeat(self, name, self.time_us + interval_us, interval_us, call.handler.name, call.encoded_args)

    def cancel(self: Any, name: str) -> None:
        """Deprecated: use ``self.forget``."""
        deprecated("context.cancel()", "use self.forget(name)")
        _check_command(self)
        self.reminders[name] = Reminder(name, 0)

    @property
    def system(self: Any) -> Any:
        """Deprecated: use ``self.get`` and ``self.send``."""
        deprecated("context.system", "use self.send(self.get(Other, id).command(...)), or a @workflow")
        return _SystemInHandler(self.entity)


def _microseconds(seconds: float) -> int:
    """Round to at least 1, because the journal tells the reminders of one name apart by their times."""
    return max(round(min(seconds, 1e11) * 1_000_000), 1)


def _check_command(decision: Decision) -> None:
    if decision.over or decision.call.handler.kind != "command":
        what = f"A timer outside a running command ({decision.call.handler.signature.where})"
        raise RuntimeError(removed(what, "timers are stored reminders now, so set and cancel them in a @command"))


def _own_call(decision: Decision, declared: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call[Any]:
    entity = decision.entity
    handler = entity.entity_type.handlers.get(declared.__name__) if isinstance(declared, HandlerDeclaration) else None
    if handler is None:
        owner = entity.entity_type.cls.__name__
        raise TypeError(f"A timer of {owner} must call one of its handlers, as in {owner}.expire, not {declared!r}.")
    call: Call[Any] = Call(_NO_CALLS, entity.pid, handler, handler.signature.bind(args, kwargs))
    call.close()
    return call


def _remind(decision: Decision, name: str, at_us: int, call: Call[Any]) -> None:
    _check_command(decision)
    decision.reminders[name] = Reminder(name, at_us, decision.stored(call)[1])


def _repeat(decision: Decision, name: str, at_us: int, interval_us: int, command: str, arguments: bytes) -> None:
    _remind(decision, name, at_us, Call(NOWHERE, decision.entity.pid, _BEAT, (name, interval_us, command, arguments)))


def _beat(actor: Any, name: str, interval_us: int, command: str, arguments: bytes) -> Any:
    """Run one beat of a timer: set the next reminder unless the interval is 0, then call the handler."""
    decision = here.decision
    assert isinstance(decision, Decision)
    assert decision.settles is not None
    handler = decision.entity.entity_type.by_stored_name.get(command)
    if handler is None:
        raise Rejected(f"The repeating timer {name!r} has ended because its command {command!r} no longer exists.")
    if interval_us:
        # Keep the rhythm, and skip the beats that were missed.
        next_us = decision.time_us + interval_us - (decision.time_us - decision.settles.number) % interval_us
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


class _UnstoredReply:
    """Passes a beat's reply on to ``given(...)`` tests. A reminder's reply is never stored or sent."""

    def store(self, reply: Any, name: str) -> tuple[bytes, Any]:
        return b"", reply


# Stored reminders carry this name, which no method can have.
_BEAT: Final = Handler("command", Signature("context.every", _beat, {}), "(every)", _beat)
vars(_BEAT.signature)["reply"] = _UnstoredReply()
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
        return getattr(system_of(self._entity), name)


class _NoCalls:
    """Refuses every call, including one that a task begins after the handler has failed. Implements ``CallTarget``."""

    def begin(self, call: Call[Any]) -> asyncio.Future[Any]:
        call.close()
        what = f"Awaiting {call.handler.name}() of {call.pid} in a handler"
        raise RuntimeError(removed(what, INSTEAD_OF_WAITING))


_NO_CALLS: Final = _NoCalls()
