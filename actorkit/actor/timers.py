"""Timers of one actor (a shell): messages to itself, keyed by name.

A timer that was cancelled or replaced delivers nothing any more, also if it had fired and its message was waiting in
the mailbox. None survives a restart or a stop of its actor.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, final

from actorkit.errors import Overloaded

__all__ = ["Timer", "Timers"]


@final
class Timer:
    """One named timer. Once fired, it is what stands in the mailbox, at most once."""

    __slots__ = ("active", "due", "handle", "interval_s", "message", "name", "waiting")

    def __init__(self, active: dict[str, Timer], name: str, due: float, interval_s: float | None, message: Any) -> None:
        self.active = active
        self.name = name
        self.due = due
        self.interval_s = interval_s
        self.message = message
        self.waiting = False
        """True while the fired timer waits in the mailbox."""
        self.handle: asyncio.TimerHandle | None = None

    def taken(self) -> Any:
        """Gives the message when it is next in the mailbox. A single timer is over with that."""
        self.waiting = False
        if self.interval_s is None:
            del self.active[self.name]
        return self.message


class Timers:
    """The timers of one actor. At most ``limit`` at once."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        limit: int,
        owner: str,
        put: Callable[[Timer], None],
        withdraw: Callable[[Timer], None],
    ) -> None:
        """``put`` brings a timer that has fired into the mailbox, ``withdraw`` takes it out again."""
        self._loop = loop
        self._limit = limit
        self._owner = owner
        self._put = put
        self._withdraw = withdraw
        self._active: dict[str, Timer] = {}
        self._closed = False

    def once(self, name: str, delay_s: float, message: Any) -> None:
        """Deliver ``message`` after ``delay_s`` seconds; replaces the timer of that name, if there is one.

        Raises ``Overloaded`` if the actor has as many timers as it may, ``ValueError`` on a negative delay.
        """
        if delay_s < 0:
            raise ValueError(f"A timer's delay cannot be negative, but it is {delay_s}.")
        self._start(name, delay_s, None, message)

    def every(self, name: str, interval_s: float, message: Any) -> None:
        """Deliver ``message`` every ``interval_s`` seconds, first after one interval; replaces the timer of that name.

        Beats keep their rhythm. A beat is skipped while the previous one is still waiting in the mailbox. Raises
        ``Overloaded`` if the actor has as many timers as it may, ``ValueError`` on an interval that is not positive.
        """
        if interval_s <= 0:
            raise ValueError(f"A timer's interval must be positive, but it is {interval_s}.")
        self._start(name, interval_s, interval_s, message)

    def cancel(self, name: str) -> None:
        """End the timer of that name, if there is one."""
        timer = self._active.pop(name, None)
        if timer is None:
            return
        if timer.handle is not None:
            timer.handle.cancel()
        if timer.waiting:
            self._withdraw(timer)

    def is_active(self, name: str) -> bool:
        """Tell whether the timer of that name may still deliver."""
        return name in self._active

    def cancel_all(self) -> None:
        """End all of them."""
        for name in tuple(self._active):
            self.cancel(name)

    def close(self) -> None:
        """End all of them; none can be set any more. For the runtime."""
        self._closed = True
        self.cancel_all()

    def _start(self, name: str, delay_s: float, interval_s: float | None, message: Any) -> None:
        if name not in self._active and len(self._active) >= self._limit:
            raise Overloaded(f"the timer table of {self._owner}", limit=self._limit, setting="ActorSettings.timers_max")
        if self._closed:
            # Something that the actor has left behind still tries.
            return
        self.cancel(name)
        timer = Timer(self._active, name, self._loop.time() + delay_s, interval_s, message)
        timer.handle = self._loop.call_at(timer.due, self._fire, timer)
        self._active[name] = timer

    def _fire(self, timer: Timer) -> None:
        if timer.interval_s is not None:
            # The next beat of the rhythm that lies ahead: those that a busy loop missed are not made up for.
            missed = max(0.0, self._loop.time() - timer.due) // timer.interval_s
            timer.due += (missed + 1) * timer.interval_s
            timer.handle = self._loop.call_at(timer.due, self._fire, timer)
        if not timer.waiting:
            timer.waiting = True
            self._put(timer)
