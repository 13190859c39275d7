"""The former arguments and methods of ``ActorSystem``."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import wraps
from typing import Any, Final
from weakref import WeakSet

import msgspec

from actorkit._compat.cluster import ClusterEvent, ClusterNode, EventStream, EventStreams
from actorkit._compat.patching import Removed, extend, with_keywords
from actorkit._compat.singletons import SINGLETON_ID, start_singleton, started_handler
from actorkit._compat.warning import deprecated, removed
from actorkit.errors import ConfigurationError
from actorkit.ids import PersistenceId, Trace
from actorkit.node import ActorSystem
from actorkit.persistence.calls import Call, Handler
from actorkit.persistence.commands import Method

__all__ = ["INSTEAD_OF_SINGLETONS", "DeprecatedSystem", "Message", "add_singletons", "system_of"]

INSTEAD_OF_SINGLETONS: Final = "use an entity with a fixed id whose command sets its own reminder"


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


@dataclass
class _Legacy:
    """The state that the deprecated API keeps for one system."""

    clustered: bool
    singletons: tuple[type[Any], ...]
    streams: EventStreams | None = None
    running: bool = False


_systems: Final[WeakSet[ActorSystem]] = WeakSet()
_init: Final = ActorSystem.__init__
_start: Final = ActorSystem.start
_stop: Final = ActorSystem.stop


@extend(ActorSystem)
class DeprecatedSystem:
    """Members that are added to ``ActorSystem``, or wrap its own."""

    singletons = Removed("ActorSystem.singletons", INSTEAD_OF_SINGLETONS)

    @with_keywords(_init)
    def __init__(
        self: Any,
        *args: Any,
        singletons: Sequence[type[Any]] = (),
        cluster: ClusterNode | None = None,
        on_downed: Callable[[str], None] | None = None,
        **options: Any,
    ) -> None:
        if cluster is not None:
            advice = "nodes find each other through the journal; pass listen=, advertise=, tls=, labels= and owns="
            deprecated("ActorSystem(cluster=...)", advice)
            options = cluster.options() | options
        if on_downed is not None:
            deprecated("ActorSystem(on_downed=...)", "it is never called, because an excluded node joins again")
        if singletons:
            deprecated("ActorSystem(singletons=...)", INSTEAD_OF_SINGLETONS)
            for cls in singletons:
                started_handler(cls)
            options["entities"] = (*options.get("entities", ()), *singletons)
        _init(self, *args, **options)
        self._legacy = _Legacy(bool(options.get("listen")), tuple(dict.fromkeys(singletons)))
        _systems.add(self)

    @wraps(_start)
    async def start(self: Any) -> None:
        await _start(self)
        self._legacy.running = True
        for cls in self._legacy.singletons:
            start_singleton(self.region, cls)

    @wraps(_stop)
    async def stop(self: Any) -> None:
        await _stop(self)
        legacy: _Legacy = self._legacy
        if legacy.streams is not None:
            legacy.streams.end()
        legacy.streams, legacy.running = None, False

    def own_all_shards(self: Any) -> Awaitable[None]:
        """Deprecated: use ``served``."""
        deprecated("ActorSystem.own_all_shards()", "use ActorSystem.served()")
        served: Awaitable[None] = self.served()
        return served

    def cluster_events(self: Any) -> AsyncIterator[ClusterEvent]:
        """Deprecated: use ``follow_members``. Without ``cluster=`` or ``listen=`` the stream ends at once."""
        deprecated("ActorSystem.cluster_events()", "use ActorSystem.follow_members()")
        self._check_started()
        legacy: _Legacy = self._legacy
        stream = EventStream(self.settings.cluster.events_max, lambda: self.members)
        if legacy.clustered and legacy.running:
            legacy.streams = legacy.streams or EventStreams(self.clustering.cluster)
            legacy.streams.add(stream)
        else:
            stream.end()
        return stream

    def singleton(self: Any, cls: type[Any]) -> Any:
        """Deprecated: use ``get`` with the id ``"singleton"``."""
        deprecated("ActorSystem.singleton()", f'use system.get({cls.__name__}, "{SINGLETON_ID}")')
        if cls not in self._legacy.singletons:
            raise ConfigurationError(
                f"{cls.__qualname__} is not a singleton. Pass it in ActorSystem(singletons=[...])."
            )
        return self.get(cls, SINGLETON_ID)

    def ask(self: Any, message: Message) -> Awaitable[Any]:
        """Deprecated: call the handler on a reference."""
        deprecated("ActorSystem.ask()", "use getattr(system.get(cls, id), handler)(*arguments)")
        self._check_started()
        return _ask(self, message)


def add_singletons(system: ActorSystem, singletons: Sequence[type[Any]]) -> None:
    """Start singletons on a system that is already running."""
    vars(system)["_legacy"].singletons = tuple(singletons)
    for cls in singletons:
        start_singleton(system.region, cls)


async def _ask(system: ActorSystem, message: Message) -> Any:
    if not message.handler:
        raise ConfigurationError(f"{message.type} has no handler without a name.")
    handler = system.region.handler(message.type, message.handler)
    pid = PersistenceId.checked(message.type, message.id)
    # Checks the key and the deadline.
    Method[..., Any](system.region, pid, handler, None, None).options(
        idempotency_key=message.key, deadline_s=message.deadline_s
    )
    args = _decode_array(handler, message.arguments)
    call: Call[Any] = Call(system.region, pid, handler, args, message.key, message.deadline_s)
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


def system_of(entity: Any) -> ActorSystem:
    """Return the system that runs an entity. Raises ``RuntimeError`` for the entity of a ``given(...)`` test."""
    for system in list(_systems) if hasattr(entity, "services") else ():
        if system.counters is entity.services.counters:
            return system
    raise RuntimeError(removed("context.system in a given(...) test", "use the actor_system fixture"))
