"""``ShardedActor``, the base class of in-memory actors with an address in the cluster."""

from __future__ import annotations

from collections.abc import Awaitable
from datetime import timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, Final

from actorkit import logs
from actorkit._util import program
from actorkit._util.clock import Clock
from actorkit.actor.supervision import SupervisionStrategy
from actorkit.errors import DeclarationError
from actorkit.persistence.actor import names_around
from actorkit.persistence.commands import HandlerDeclaration
from actorkit.sharded.activation import Activation, ShardedTimers, StopReason
from actorkit.sharded.declaration import ShardedType

if TYPE_CHECKING:
    from actorkit.node import ActorSystem

_RESERVED: Final = frozenset({"entity_id", "fence", "stop_reason", "system", "timers"})


class ShardedActor:
    """The base class of virtual actors that store nothing, and whose handlers may await.

    ::

        class Device(ShardedActor, idle=timedelta(minutes=5)):
            async def started(self) -> None:
                self.link = await connect(self.entity_id)

            @command
            async def send(self, frame: bytes) -> Ack:
                return await self.link.send(frame)

            async def stopped(self) -> None:
                await self.link.close()

        ack = await system.get(Device, "d17").send(frame)

    The first call to an id creates its instance, without arguments, on the node that owns the id's shard. The instance
    handles one call at a time, and the calls of one sender in order. A call takes effect at most once.

    The instance is stopped after `idle` without calls, 2 minutes by default, and when its shard moves or its node
    stops. Calls are sent under the name of the class. To choose another, give ``name="device"`` in the class line.
    """

    supervision: ClassVar[SupervisionStrategy] = SupervisionStrategy()
    """The strategy for this actor's own failures. By default a new instance follows, after a delay.

    `Directive.RESUME` keeps the instance. After `STOP` or `ESCALATE`, only the next call starts a new one.
    """

    __sharded_type__: ClassVar[ShardedType | None] = None
    __not_an_entity__: ClassVar[str] = (
        "is a ShardedActor, which stores nothing. It has no events, cannot receive messages or reminders, and cannot "
        "be awaited by a workflow function. Call a subclass of ShardedActor through system.get(...): from a @step, a "
        "request handler or another ShardedActor."
    )
    __hides__: ClassVar[frozenset[str]] = frozenset()
    __activation__: Activation

    def __init_subclass__(cls, *, name: str | None = None, idle: timedelta | None = None, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if hasattr(cls, "entity_type") and hasattr(cls, "__in_transactions__"):
            raise DeclarationError(f"{cls.__qualname__} is both an entity and a ShardedActor. Derive it from only one.")
        for member, value in vars(cls).items():
            is_handler = isinstance(value, HandlerDeclaration)
            if member in _RESERVED or (is_handler and member in ("started", "stopped", "supervision")):
                raise DeclarationError(
                    f"{cls.__qualname__}.{member} would hide the ShardedActor attribute of the same name. Rename it."
                )
        if not isinstance(cls.supervision, SupervisionStrategy):
            raise DeclarationError(f"{cls.__qualname__}.supervision is not a SupervisionStrategy. Give it one.")
        if idle is None:
            idle_s = 120.0
            if cls.__sharded_type__ is not None:
                idle_s = cls.__sharded_type__.idle_s
        elif isinstance(idle, timedelta) and idle > timedelta(0):
            idle_s = idle.total_seconds()
        else:
            raise DeclarationError(
                f"{cls.__qualname__} has idle={idle!r}. Give a positive timedelta, such as idle=timedelta(minutes=5)."
            )
        if name is None:
            name = cls.__name__
        cls.__sharded_type__ = ShardedType(cls, name, idle_s, names_around(cls))
        program.running.add(cls)

    def started(self) -> Awaitable[None] | None:
        """Runs before the instance's first call. It may be `async`.

        If it raises, the waiting calls get `Unavailable`, and `stopped` does not run.
        """
        return None

    def stopped(self) -> Awaitable[None] | None:
        """Runs after the instance's last call, unless the process dies. It may be `async`, and may call entities.

        It is cancelled after `ShardedSettings.stop_timeout_s`. An exception is logged and otherwise ignored.
        """
        return None

    def stop(self) -> None:
        """Stops this instance after the running call. The next call starts a new one."""
        self.__activation__.stop("requested")

    @property
    def entity_id(self) -> str:
        """The id of this actor."""
        return self.__activation__.home.pid.id

    @property
    def system(self) -> ActorSystem:
        """The node that runs this instance. Use it to call entities, workflows and other sharded actors."""
        system: ActorSystem = self.__activation__.home.services.system
        return system

    @property
    def fence(self) -> int:
        """The instance's fencing token. Each later instance of this id has a higher one, on whichever node it runs.

        Send it with your writes, and let their receiver refuse a token below the highest that it has seen.
        """
        return self.__activation__.fence

    @property
    def timers(self) -> ShardedTimers:
        """The instance's timers: `self.timers.every("tick", 0.05, self.tick, keep_alive=True)`."""
        return self.__activation__.timers

    @property
    def stop_reason(self) -> StopReason | None:
        """Why the instance stops, for use in `stopped`. After `"lease-lost"`, a successor may already be running."""
        return self.__activation__.stop_reason

    # Unlike properties, these two let a subclass use their names for its own attributes.
    @cached_property
    def clock(self) -> Clock:
        """The node's clock, which tests can replace."""
        clock: Clock = self.__activation__.home.services.clock
        return clock

    @cached_property
    def log(self) -> Any:
        """A structlog logger that is bound to this actor."""
        return logs.logger(actor=str(self.__activation__.home.pid))

    def __itself__(self) -> Any:
        """Return the reference through which ``self.some_command(...)`` calls this actor."""
        return self.system.get(type(self), self.entity_id)
