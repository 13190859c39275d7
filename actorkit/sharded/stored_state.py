"""The stored state of one instance: its load, its saves and its unsaved changes. ``keeper`` has the other end."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final, Protocol

from actorkit.errors import CallError, OutcomeUnknown, Overloaded, Unavailable, ValueTooLarge
from actorkit.journal.protocols import NewEvent
from actorkit.persistence.calls import Call
from actorkit.persistence.extension.stream_starts import STATE_RECORD
from actorkit.persistence.newer_fields import NewerFields
from actorkit.persistence.state_records import STATE_MAX_BYTES, StateType
from actorkit.sharded.keeper import Ticket
from actorkit.sharded.turn import current_turn, watch_unsent
from actorkit.sharding.shard import Shard

_RETRY_S: Final = 0.25
_UNKNOWN: Final = b""
"""Stands for a state that cannot be encoded, or for a stored state that is in doubt."""


class Instance(Protocol):
    """The part of an ``Activation`` that its state uses."""

    home: Any
    actor: Any

    def stop(self, reason: Any) -> None: ...


class _Unawaited:
    """Fails the running handler if it drops the coroutine that holds this object, without having begun it."""

    def __init__(self, what: str) -> None:
        self._what = what
        self.report = watch_unsent()

    def __del__(self) -> None:
        if self.report is not None:
            self.report(self._what)


class StoredState:
    """Loads and saves the attribute ``state`` of one instance."""

    __slots__ = (
        *("_instance", "_is_closed", "_is_new", "_keeper", "_lock", "_marked", "_newer_fields", "_saved", "_shard"),
        *("_tenure", "_ticket", "_type", "_has_commands", "_has_just_deleted", "_is_undone"),
    )

    def __init__(self, keeper: type[Any], instance: Instance, shard: Shard) -> None:
        self._keeper = keeper
        self._type: StateType = keeper.entity_type
        self._instance = instance
        self._shard = shard
        self._tenure = shard.tenure
        self._lock = asyncio.Lock()
        self._ticket: Ticket | None = None
        """``None`` while the outcome of a write is unknown."""
        self._newer_fields: NewerFields | None = None
        self._saved = _UNKNOWN
        self._marked = _UNKNOWN
        self._is_new = False
        """True while the journal leaves the state, or a part of it, to the defaults."""
        self._is_closed = False
        self._is_undone = False
        self._has_just_deleted = False
        self._has_commands = False
        """True once a command has succeeded. It may have chosen the defaults, which must then be stored too."""

    async def load(self) -> Any:
        """Return the state, and shut all earlier instances out."""
        declared = self._type
        version, payload = await self._claim()
        if version:
            record = NewEvent(STATE_RECORD, version, payload)
            state = declared.codec.decode(
                STATE_RECORD, version, payload, stream=f"{declared.name}/{self._instance.home.pid.id}"
            )
            self._newer_fields, is_whole = declared.compare(state, record)
            self._is_new = not is_whole
        else:
            state = declared.new_state()
            self._is_new = True
        self._saved = declared.state_encoding.encode(state)
        return state

    def save(self) -> Coroutine[Any, Any, None]:
        return self._save(_Unawaited("self.save()"))

    def delete(self) -> Coroutine[Any, Any, None]:
        return self._delete(_Unawaited("self.delete()"))

    async def save_at_last(self) -> None:
        """Save until it succeeds, or cannot succeed. The cell limits the time."""
        while True:
            try:
                return await self.save()
            except CallError as error:
                if self._is_closed or not (error.retryable or isinstance(error, OutcomeUnknown)):
                    raise
            await asyncio.sleep(_RETRY_S)

    def close(self) -> None:
        """Refuse all further writes, such as those of a task that the instance has left behind."""
        self._is_closed = True

    # -------------------------------------------------------------------------------------------------------- changes

    def is_unsaved(self) -> bool:
        if self._is_closed:
            return False
        return self._saved == _UNKNOWN or self._encoded() != self._saved or (self._is_new and self._has_commands)

    def mark(self) -> None:
        """Note the state to which ``undo`` returns, before a handler. A write moves the mark when it is asked for."""
        self._marked = self._encoded()
        self._has_just_deleted = False

    def command_succeeded(self) -> None:
        if not self._has_just_deleted:
            self._has_commands = True

    def undo(self) -> None:
        self._is_undone = True
        # A state that was invalid at the mark is not saved either, because each save checks it.
        with suppress(Exception):
            self._instance.actor.state = self._type.state_encoding.decode(self._marked)

    def _encoded(self) -> bytes:
        try:
            return self._type.state_encoding.encode(self._instance.actor.state)
        except Exception:  # noqa: BLE001 - the state may hold anything, and a save reports that
            return _UNKNOWN

    # --------------------------------------------------------------------------------------------------------- writes

    def _check_writer(self) -> None:
        turn = current_turn.get()
        if self._is_undone and (turn is None or turn.has_ended):
            # The task may have made changes during the failed handler, which are gone.
            raise self._refusal("a handler has failed, and its changes were undone")

    async def _save(self, unawaited: _Unawaited) -> None:
        unawaited.report = None
        self._check_writer()
        declared = self._type
        state = self._instance.actor.state
        if type(state) is not declared.state:
            raise TypeError(
                f"The state of {declared.cls.__qualname__} must be a {declared.state.__qualname__}, not a "
                f"{type(state).__qualname__}. To remove it, await self.delete()."
            )
        encoded = self._encoded()
        payload, checked = declared.state_encoding.store(state, "state", encoded=encoded)
        if len(payload) > STATE_MAX_BYTES:
            raise ValueTooLarge(
                f"The state of {declared.cls.__qualname__} has {len(payload):,} bytes, and the limit is "
                f"{STATE_MAX_BYTES:,}, because each save stores all of it. Split it among several ids."
            )
        # Another task's handler may fail before the write has ended. Its undo must keep what this save acknowledges.
        self._marked = encoded
        async with self._lock:
            await self._settle()
            record = declared.as_stored(checked, payload, self._newer_fields)
            await self._write("save", record.version, record.payload)
            self._saved = encoded
            self._is_new = False

    async def _delete(self, unawaited: _Unawaited) -> None:
        unawaited.report = None
        self._check_writer()
        async with self._lock:
            await self._settle()
            await self._write("remove")
            self._instance.actor.state = self._type.new_state()
            self._newer_fields = None
            self.mark()
            self._saved = self._marked
            self._is_new = True
            self._has_just_deleted = True
            self._has_commands = False

    async def _settle(self) -> None:
        if self._ticket is None:
            # The keeper has one of two tickets. A load gets a new one, and outdates a write that is on its way.
            await self._claim()

    async def _write(self, command: str, *args: Any) -> None:
        call = self._call(command, self._ticket, *args)
        try:
            self._ticket = await call
        except (Unavailable, Overloaded):
            raise
        except BaseException:
            self._ticket = None
            self._saved = _UNKNOWN
            raise
        if self._ticket is None:
            self.close()
            self._instance.stop("lease-lost")
            raise self._refusal("a newer instance has loaded the state, or the journal has lost commits")

    async def _claim(self) -> tuple[int, bytes]:
        """Get a new ticket, and return the stored state. Only an instance that has no successor may use the ticket."""
        shard = self._shard
        call = self._call("load")
        # A late load of a former owner would shut the present instance out.
        call.fence = shard.number, self._tenure
        ticket, version, payload = await call
        if shard.tenure != self._tenure or not shard.epoch or not self._instance.home.shared.has_lease():
            raise self._refusal("its node has lost its lease")
        self._ticket = ticket
        return version, payload

    def _call(self, command: str, *args: Any) -> Call[Any]:
        if self._is_closed:
            raise self._refusal("the instance has ended")
        home = self._instance.home
        call: Call[Any] = getattr(home.services.system.get(self._keeper, home.pid.id), command)(*args)
        return call

    def _refusal(self, why: str) -> Unavailable:
        pid = self._instance.home.pid
        return Unavailable(f"{self._type.name}/{pid.id}", f"this instance of {pid} may not write, because {why}")
