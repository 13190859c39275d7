"""ActorRef (a shell): how others reach an actor."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from threading import get_ident
from typing import Any, Generic, TypeVar

from actorkit import logs
from actorkit._compat.effects import tell_when_durable
from actorkit._util.loops import elsewhere, running_loop
from actorkit.actor.dead_letters import Reason
from actorkit.actor.mailbox import Ask, Mailbox
from actorkit.errors import Overloaded
from actorkit.ids import ActorPath

__all__ = ["ActorRef"]

M = TypeVar("M")


class ActorRef(Generic[M]):
    """The address of one actor, for the loop it runs on: elsewhere its methods raise ``RuntimeError``, and do nothing.

    It stays valid over restarts.

    An actor that is spawned later under the same path is another actor: references to the first one do not reach it.

    Entities send to entities only: within a command or query of one, ``ask`` raises ``RuntimeError``. There, ``tell``
    and ``send`` are deprecated, and deliver the message once the reply is durable.
    """

    __slots__ = ("mailbox", "path")

    path: ActorPath
    mailbox: Mailbox
    """The actor's mailbox: for the runtime, not for applications."""

    def __init__(self, mailbox: Mailbox) -> None:
        self.path = mailbox.path
        self.mailbox = mailbox

    def tell(self, message: M) -> None:
        """Put ``message`` into the mailbox: it arrives at most once, after what the same sender sent before.

        Raises ``Overloaded`` if the mailbox is full. To a stopped actor it is a dead letter.
        """
        if logs.here.decision is not None:
            tell_when_durable(logs.here.decision, self, message, Reason.MAILBOX_FULL)
            return
        mailbox = self.mailbox
        if get_ident() != mailbox.thread:
            # Which loop runs takes a system call to find out, and on this thread no other one does.
            raise elsewhere(self.path)
        refusal = mailbox.refusal()
        if refusal is None:
            mailbox.put(message)
        elif isinstance(refusal, Overloaded):
            raise refusal
        else:
            mailbox.bury(message, Reason.STOPPED)

    def send(self, message: M, *, deadline_s: float) -> Coroutine[Any, Any, None]:
        """Sends like ``tell``, but waits up to ``deadline_s`` seconds for room, in the order of arrival.

        Returns when the message stands in the mailbox. Raises ``Overloaded`` if there was no room in time or too many
        wait for it, ``ActorStopped`` if the actor has stopped (then it is a dead letter, too): if it raises one of
        these, the message was not and will not be handled. Cancelled, it may have got in.
        """
        if logs.here.decision is not None:
            held: Coroutine[Any, Any, None] = tell_when_durable(logs.here.decision, self, message, Reason.MAILBOX_FULL)
            return held
        return self.mailbox.put_in_line(message, deadline_s)

    def ask(self, message: M, *, deadline_s: float = 5.0) -> asyncio.Future[Any]:
        """Send ``message``; the future ends with what ``receive`` returns, within ``deadline_s`` seconds + 100 ms.

        Or with one of: ``Rejected`` as the handler raised it; ``HandlerFailed``; ``Overloaded`` (the mailbox was full);
        ``Unavailable`` (surely not executed: the actor has stopped, or the message was still waiting at the deadline);
        ``OutcomeUnknown`` (its handler was still running at the deadline). Cancelling the future takes a waiting
        message back, and leaves a running handler alone.
        """
        if logs.here.decision is not None:
            raise _too_early(self.path)
        mailbox = self.mailbox
        if running_loop() is not mailbox.loop:
            raise elsewhere(self.path)
        future: asyncio.Future[Any] = mailbox.loop.create_future()
        if len(mailbox.items) >= mailbox.capacity and (refusal := mailbox.refusal()) is not None:
            future.set_exception(refusal)
            return future
        bucket = mailbox.deadlines.recent.get(deadline_s)
        if bucket is None:
            bucket = mailbox.deadlines.within(deadline_s)
        ask = Ask(message, future, mailbox, bucket)
        bucket[ask] = None
        mailbox.items.append(ask)
        if mailbox.waiter is not None:
            mailbox.wake()
        return future

    def __repr__(self) -> str:
        return f"<ActorRef {self.path}>"


def _too_early(path: str) -> RuntimeError:
    """Explain to an entity's command why it cannot reach a plain actor."""
    return RuntimeError(
        f"A command cannot send to the plain actor {path}, because the message would leave before the command is "
        "durable. Use self.send(...) to an entity, or let the command's caller send it after the reply."
    )
