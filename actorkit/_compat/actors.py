"""The former members of plain actors: the ``restarting`` hook and parts of their context."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from functools import wraps
from typing import Any, Final, cast
from weakref import WeakSet

from actorkit._compat.patching import Removed, extend
from actorkit._compat.warning import deprecated
from actorkit.actor.actor import Actor, ActorContext
from actorkit.actor.cell import Cell
from actorkit.actor.runtime import ActorRuntime
from actorkit.actor.timers import Timers

__all__ = ["DeprecatedActor", "DeprecatedActorContext", "DeprecatedCell", "DeprecatedRuntime", "DeprecatedTimers"]

_runtimes: Final[WeakSet[ActorRuntime]] = WeakSet()
_runtime_init: Final = ActorRuntime.__init__
_fail: Final = vars(Cell)["_fail"]


@extend(Actor)
class DeprecatedActor:
    """Members that are added to ``Actor``."""

    new_turn = Removed("Actor.new_turn", "plain actors have no turns; use self.context.log for log fields")

    def restarting(self, error: Exception) -> Awaitable[None] | None:
        """Deprecated: override ``stopped``. An actor that overrides this hook gets it instead, before a restart."""
        return None


def _next_after(base: Any, cls: Any) -> Any:
    return cast("Any", super)(base, cls)


def _init_subclass(cls: Any, /, **kwargs: Any) -> None:
    _next_after(Actor, cls).__init_subclass__(**kwargs)
    if cls.restarting is DeprecatedActor.restarting:
        return
    if "restarting" in vars(cls):
        deprecated(f"{cls.__qualname__}.restarting()", "override stopped(), which also runs before a restart")
    stopped = cls.stopped

    @wraps(stopped)
    def stopped_or_restarting(self: Any) -> Any:
        # The failure is taken out first, because restarting() often calls stopped().
        context: dict[str, Any] = self.context.__dict__
        error = context.pop("last_failure", None)
        return stopped(self) if error is None or self.context.mailbox.closed else self.restarting(error)

    cls.stopped = stopped_or_restarting


setattr(Actor, "__init_subclass__", classmethod(_init_subclass))  # noqa: B010 - type checkers refuse the assignment


@extend(Cell)
class DeprecatedCell:
    """Keeps the failure that ``restarting`` receives."""

    def _fail(self: Any, error: Exception, **options: Any) -> bool:
        resumes: bool = _fail(self, error, **options)
        if (
            not resumes
            and self._actor is not None
            and self._actor.__class__.restarting is not DeprecatedActor.restarting
        ):
            self.last_failure = error
        return resumes


@extend(ActorContext)
class DeprecatedActorContext:
    """Members that are added to ``ActorContext``."""

    @property
    def system(self: Any) -> ActorRuntime:
        """Deprecated: use the context's own members."""
        deprecated("ActorContext.system", "use context.spawn, context.clock and context.randomness, or pass the system")
        return next(runtime for runtime in _runtimes if runtime.deadlines is self.surroundings.deadlines)

    def requeue(self: Any, messages: Sequence[Any]) -> None:
        """Deprecated: use ``stash`` and ``unstash_all``."""
        deprecated("ActorContext.requeue()", "use context.stash() and context.unstash_all()")
        if self.mailbox.closed:
            for message in messages:
                self.self_ref.tell(message)
        else:
            self.mailbox.items.extendleft(reversed(messages))
            self.mailbox.wake()


def _shared(name: str, advice: str) -> property:
    def read(self: Any) -> Any:
        deprecated(f"ActorRuntime.{name}", advice)
        return getattr(self._surroundings, name)

    return property(read, doc=f"Deprecated: {advice}.")


@extend(ActorRuntime)
class DeprecatedRuntime:
    """Members that are added to ``ActorRuntime``."""

    clock = _shared("clock", "use context.clock")
    randomness = _shared("randomness", "use context.randomness")
    loop = _shared("loop", "use ActorSystem.loop")
    settings = _shared("settings", "use ActorSystem.settings.actors")


@wraps(_runtime_init)
def _register_runtime(self: ActorRuntime, **options: Any) -> None:
    _runtime_init(self, **options)
    _runtimes.add(self)


setattr(ActorRuntime, "__init__", _register_runtime)  # noqa: B010 - type checkers refuse the assignment


@extend(Timers)
class DeprecatedTimers:
    """Members that are added to ``Timers``."""

    def __len__(self: Any) -> int:
        deprecated("len(timers)", "use timers.is_active(name)")
        return len(self._active)

    def __bool__(self) -> bool:
        return True
