"""Actor, and what it has around it: all that authors of actors need to know."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Generic, TypeVar

from actorkit._util.clock import Clock, Randomness
from actorkit.actor.ref import ActorRef
from actorkit.actor.supervision import SupervisionStrategy
from actorkit.actor.timers import Timers
from actorkit.ids import ActorPath

__all__ = ["Actor", "ActorContext", "Signal", "Terminated"]

M = TypeVar("M")
N = TypeVar("N")


class Signal:
    """A notice of the runtime. Signals overtake messages, so they are no messages."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Terminated(Signal):
    """A watched actor has stopped: it will handle nothing any more. Sent once per watch, also if it had stopped before.

    Not sent for a restart, and not after ``unwatch``.
    """

    ref: ActorRef[Any]
    error: Exception | None = None
    """The failure because of which it was stopped; None if it was asked to."""


class Actor(Generic[M]):
    """An object that handles one message at a time, and that nobody else touches.

    ::

        class Counter(Actor[int]):
            def __init__(self) -> None:
                self.total = 0

            def receive(self, message: int) -> int:
                self.total += message
                return self.total

    Every method below may be plain or ``async``, and the mailbox waits until it ends. A plain one holds up the whole
    loop, so it must be quick. Messages of one sender arrive in the order they were sent, each at most once.

    All methods of one actor run in one task, and share its ``contextvars`` context.
    """

    supervision: ClassVar[SupervisionStrategy] = SupervisionStrategy()
    """The treatment of failures of this actor's *children*."""

    context: ActorContext
    """The actor's surroundings. Set after ``__init__`` and before ``started``."""

    def started(self) -> Awaitable[None] | None:
        """Runs before the first message of this instance. Failing is supervised."""
        return None

    def receive(self, message: M) -> object:
        """Handle one message. What it returns answers an ``ask``; of awaitables, only a coroutine is awaited.

        Raising ``Rejected`` refuses: the asker gets it as it is, and the actor goes on. Any other exception is a
        failure: the asker gets ``HandlerFailed``, and the parent's supervision decides.
        """
        raise NotImplementedError(f"{type(self).__qualname__} has no receive method. Define receive(self, message).")

    def signal(self, signal: Signal) -> Awaitable[None] | None:
        """System notices, such as ``Terminated``. They go before all waiting messages."""
        return None

    def stopped(self) -> Awaitable[None] | None:
        """Runs when this instance is over, be it stopped or to be replaced after a failure, and its children are, too.

        Here it lets go of what it took in ``started``. Raising is logged and changes nothing.
        """
        return None


class ActorContext(ABC):
    """Surroundings of an actor: what it may do beyond handling its message. For use from within the actor only."""

    path: ActorPath
    self_ref: ActorRef[Any]
    parent: ActorRef[Any]
    """The actor's supervisor. A top-level actor has the guardian, which does nothing else."""
    timers: Timers
    """End with the instance."""
    clock: Clock
    randomness: Randomness
    log: Any
    """A structlog logger bound to the actor."""

    @property
    @abstractmethod
    def children(self) -> Sequence[ActorRef[Any]]:
        """The living children, oldest first."""

    @abstractmethod
    def spawn(
        self, factory: Callable[[], Actor[N]], name: str | None = None, *, mailbox: int | None = None
    ) -> ActorRef[N]:
        """Start a child. ``factory`` makes its instance, soon and again at each restart, not within this call.

        ``mailbox`` bounds its messages (None: ``ActorSettings.mailbox_max``). Messages may be sent at once. Raises
        ``ConfigurationError`` on a name that is taken or malformed, or if this actor is stopping.
        """

    @abstractmethod
    def stop(self, ref: ActorRef[Any] | None = None) -> None:
        """Stop a child, or this actor itself (None): after the message being handled, before all waiting ones.

        Raises ``ConfigurationError`` for any other actor; a child that has stopped already is ignored.
        """

    @abstractmethod
    def watch(self, ref: ActorRef[Any]) -> None:
        """Be told by ``signal(Terminated(ref))`` when that actor stops, or soon, if it has stopped.

        The watch outlives a restart, except that of the own children, which end with it.
        """

    @abstractmethod
    def unwatch(self, ref: ActorRef[Any]) -> None:
        """Stops watching an actor, even if it has stopped and the notice is on its way."""

    @abstractmethod
    def stash(self) -> None:
        """Put the current message aside, with its ask, until ``unstash_all``. What the handler returns is ignored.

        Its deadline goes on running, and then counts as not executed: so stash before doing anything. Raises
        ``StashFull``, to be let pass, and ``RuntimeError`` outside of the handling of a message.
        """

    @abstractmethod
    def unstash_all(self) -> None:
        """Handle everything put aside next, in its order of arrival and before what is waiting in the mailbox."""
