"""Deciding: one call is handled, from its arguments to its answer, by a plain function that cannot wait.

A ``Decision`` is what the handler knows as ``self.context``, and what gathers what it decides: events, messages to
others, reminders. They are stored together or not at all. Nothing else runs on this thread meanwhile, so the current
decision is known by thread, and what a handler leaves behind (a task, another thread) finds none.
"""

from __future__ import annotations

from collections.abc import Coroutine
from datetime import UTC, datetime, timedelta
from traceback import format_tb
from typing import Any, Final, Protocol

import msgspec

from actorkit import logs
from actorkit.errors import CallError, DeclarationError, HandlerFailed, Overloaded, Rejected
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import NewEvent, Reminder, RunNote, Sending, Settlement
from actorkit.persistence.calls import NOWHERE, Call
from actorkit.persistence.commands import Addressed, EntityReference
from actorkit.persistence.declaration import EntityType, entity_type_of
from actorkit.persistence.events import Event
from actorkit.persistence.records import StoredCall, detached, encode_stored_call

__all__ = ["Decider", "Decision", "without_frames"]

_SENDS_MAX: Final = 4096
"""The number of messages that one command may send at most: the journal numbers them."""
_REMINDER_NAME_MAX_CHARS: Final = 256
_EPOCH_UTC: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Decider(Protocol):
    """The entity that decides: a live one, or one that a test has made."""

    pid: PersistenceId
    stream: str
    entity_type: EntityType
    state: Any
    sequence: int

    def new_id(self) -> str:
        """32 hexadecimal digits that nobody else gets."""
        ...

    def check_lane(self, target: str) -> None:
        """Raises ``Overloaded`` where too many messages wait for that stream."""
        ...


class Decision(msgspec.Struct, eq=False):
    """One call being handled: time, ids and the log for its handler, and what that has decided so far.

    Whoever makes one and runs it sets ``logs.here.decision`` to it for as long as anything belongs to it.
    """

    entity: Decider
    call: Call[Any]
    time_us: int
    settles: Settlement | None = None
    """The message or reminder that is handled, if it is one."""
    events: list[NewEvent] = []
    sends: list[Sending] | None = None
    reminders: dict[str, Reminder] | None = None
    note: RunNote | None = None
    """The new row in the table of runs, where the entity is a run of a workflow."""
    made: list[Call[Any]] | None = None
    """Calls that the handler has made: each must come to be used."""
    reply: Any = None
    encoded: bytes = b""
    """The reply as it is stored, and travels; empty where a query has a plain one."""
    ending: CallError | None = None
    """The error that the call ends with, if not with its reply."""
    over: bool = False

    # ---------------------------------------------------------------------------------- what handlers use as `context`

    @property
    def now_us(self) -> int:
        """Microseconds since 1970 UTC: the time of this call and of what it emits; never decreases within an entity."""
        return self.time_us

    @property
    def now(self) -> datetime:
        """``now_us`` as an aware datetime in UTC."""
        return _EPOCH_UTC + timedelta(microseconds=self.time_us)

    def new_id(self) -> str:
        """A new unique id: 32 lower-case hexadecimal digits."""
        return self.entity.new_id()

    @property
    def idempotency_key(self) -> str | None:
        """The key that the caller gave, if any."""
        return self.call.key

    @property
    def log(self) -> Any:
        """A structlog logger. Lines of a handler, whoever writes them, carry the entity, the command and the trace."""
        return logs.logger()

    def log_fields(self) -> dict[str, str]:
        """Returns the fields of every line that is written in this decision."""
        trace = self.call.trace
        return {
            "entity": self.entity.stream,
            "command": self.call.command_id,
            "trace": trace.trace_parent or trace.correlation,
        }

    # --------------------------------------------------------------------------------------------------------- deciding

    def emit(self, events: tuple[Event, ...]) -> None:
        """Takes and applies events, as ``PersistentActor.emit`` has it."""
        if self.over or self.call.handler.kind != "command":
            self._check_command("emits events")
        entity = self.entity
        entity_type = entity.entity_type
        for event in events:
            cls = type(event)
            if cls not in entity_type.events:
                raise DeclarationError(
                    f"{entity_type.cls.__qualname__} emits {cls.__qualname__}, which it does not declare: add it to "
                    "PersistentActor[State, Events]"
                )
            version, apply = cls.event_version, entity_type.state.appliers[cls]
            payload, stored = entity_type.codec.encode(event)
            if cls.event_downcaster is not None:
                version, payload, stored = entity_type.codec.lower(stored, payload)
            self.events.append(NewEvent(cls.event_name, version, payload))
            try:
                if apply(entity.state, stored) is not None:
                    raise DeclarationError(f"{apply.__qualname__} returned something: it is to change the state")
            except Exception as error:
                # Whatever the handler makes of it, the state may be half changed.
                self.ending = self.failure(error)
                raise
            entity.sequence += 1

    def refer_to(self, cls: type[Any] | Addressed[Any], id: str) -> Any:
        """Returns a reference to an entity or a run, as ``PersistentActor.get`` has it."""
        if not isinstance(cls, type):
            return cls.reference(NOWHERE, id, self._making())
        entity_type = entity_type_of(cls)
        return EntityReference(
            NOWHERE, PersistenceId.checked(entity_type.name, id), entity_type.handlers, self._making()
        )

    def refer_to_itself(self) -> EntityReference:
        """The entity itself, for calls that it sends to itself or is reminded of."""
        return EntityReference(NOWHERE, self.entity.pid, self.entity.entity_type.handlers, self._making())

    def _making(self) -> list[Call[Any]]:
        made = self.made
        if made is None:
            made = self.made = []
        return made

    def send(self, call: Coroutine[Any, Any, object]) -> None:
        """Takes a message, as ``PersistentActor.send`` has it."""
        target, stored = self._stored(call, "sends messages")
        self.entity.check_lane(target)
        sends = self.sends
        if sends is None:
            sends = self.sends = []
        if len(sends) >= _SENDS_MAX:
            raise ValueError(f"one command sends at most {_SENDS_MAX} messages: send them in several")
        sends.append(Sending(target, stored))

    def remind(
        self, name: str, call: Coroutine[Any, Any, object], after: timedelta | None, at: datetime | None
    ) -> None:
        """Takes a reminder, as ``PersistentActor.remind`` has it."""
        if not 1 <= len(name) <= _REMINDER_NAME_MAX_CHARS:
            raise ValueError(f"a reminder's name has 1 to {_REMINDER_NAME_MAX_CHARS} characters, not {len(name)}")
        if (after is None) == (at is None):
            raise ValueError(f"the reminder {name!r} needs either after=timedelta(...) or at=datetime(...)")
        if not isinstance(after, timedelta | None) or not isinstance(at, datetime | None):
            raise TypeError(
                f"the reminder {name!r} needs after=timedelta(...) or at=datetime(...), not {after or at!r}"
            )
        if at is not None and at.tzinfo is None:
            raise ValueError(f"the time of the reminder {name!r} has no zone, so it could be any: give it one")
        delay = after if at is None else at - self.now
        assert delay is not None
        at_us = self.time_us + delay // timedelta(microseconds=1)
        _, stored = self._stored(call, "sets reminders")
        # What is due already is due now, which is later than any that has come due before: a reminder is known by its
        # name and its time.
        self._remind(Reminder(name, max(at_us, self.time_us + 1), stored))

    def forget(self, name: str) -> None:
        """Takes a reminder back, as ``PersistentActor.forget`` has it."""
        self._check_command("forgets reminders")
        self._remind(Reminder(name, 0))

    def _remind(self, reminder: Reminder) -> None:
        if self.reminders is None:
            self.reminders = {}
        self.reminders[reminder.name] = reminder

    def _check_command(self, does: str) -> None:
        handler = self.call.handler
        if handler.kind != "command" or self.over:
            what = "has ended" if self.over else "is no command"
            raise RuntimeError(f"{handler.signature.where} {what}: only a command, and while it runs, {does}")

    def _stored(self, call: Coroutine[Any, Any, object], does: str) -> tuple[str, bytes]:
        """The stream that a call goes to, and the call as it is stored."""
        self._check_command(does)
        if not isinstance(call, Call):
            raise TypeError(f"expected the call of a command, as in self.get(Wallet, 'ann').deposit(5), not {call!r}")
        if call.handler.kind != "command":
            raise TypeError(f"{call!r} changes nothing, and nobody would get its answer: send commands only")
        if call.key is not None or call.deadline_s is not None:
            raise ValueError(f"{call!r} acts once and is delivered for certain: it takes no key and no deadline")
        call.close()
        cause = self.call
        trace = cause.trace
        signature = call.handler.signature
        stored = StoredCall(
            str(call.pid),
            call.handler.name,
            call.encoded_args,
            trace.correlation or cause.command_id,
            cause.command_id,
            trace.trace_parent,
            digest=signature.digest(call.args) if signature.may_be_cut else b"",
        )
        return stored.target, encode_stored_call(stored)

    # --------------------------------------------------------------------------------------------------------- running

    @property
    def has_decided(self) -> bool:
        """True if there is anything to store, besides how the call ended."""
        return bool(self.events) or self.sends is not None or self.reminders is not None

    def run(self, actor: Any) -> None:
        """Runs the handler; ``reply`` or ``ending`` is then what its caller gets."""
        call = self.call
        try:
            reply = call.handler.invoke(actor, *call.args)
            if self.made is not None:
                self._check_made(self.made)
            if self.ending is None:
                # Its caller gets what it would get at another node, or if the command came again.
                encoding = call.handler.signature.reply
                if call.handler.kind == "command":
                    self.encoded, self.reply = encoding.store(reply, "its reply")
                else:
                    self.encoded, self.reply = encoding.keep(reply, "its reply")
        except (Rejected, Overloaded) as refusal:
            # Where it was raised is nobody's business, and would keep all that the handler had at hand.
            refusal.__traceback__ = refusal.__context__ = refusal.__cause__ = None
            if self.ending is None:
                self._refuse(refusal)
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt | SystemExit):
                raise
            self.ending = self.ending or self.failure(error)
        finally:
            self.over = True

    def _refuse(self, refusal: Rejected | Overloaded) -> None:
        self.ending = refusal
        if isinstance(refusal, Rejected):
            try:
                self.ending = detached(refusal)
            except Exception as error:  # noqa: BLE001 - what cannot be encoded is the handler's failure
                self.ending = self.failure(error)

    def failure(self, error: BaseException) -> HandlerFailed:
        """Returns the error that the caller gets for an exception that is no refusal."""
        why = f"{self.call.handler.name} failed ({type(error).__name__}: {error}); nothing of it was kept"
        failure = HandlerFailed(self.entity.stream, why)
        failure.__cause__ = error
        return failure

    def _check_made(self, made: list[Call[Any]]) -> None:
        for call in made:
            if not call.has_been_used:
                raise RuntimeError(
                    f"{call!r} was made and not used, so it does nothing: self.send(...) it, or self.remind(...) "
                    "yourself of it. What two handlers share belongs into a plain method"
                )


def without_frames(error: BaseException | None) -> None:
    """Notes as text where an exception was raised, and lets go of the frames: they refer to all that their callers had
    at hand, entities and calls among it, and so to the exception itself."""
    while error is not None:
        if error.__traceback__ is not None:
            error.add_note("".join(format_tb(error.__traceback__)).rstrip())
            error.__traceback__ = None
        error = error.__cause__ or error.__context__
