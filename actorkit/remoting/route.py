"""Route: what is known about one address, and what may be done about it, as a table of states.

::

    IDLE ──send──► DIALING ──────────── failed ────────────► BACKOFF
                    │    └─ yielded ─► YIELDING ─ expired ──►    │
      any ─ opened ─┴───► OPEN ─ broken soon after opening ──►   │
      IDLE ◄── broken later ──┘                                  │
      IDLE ◄── expired (DIALING, where somebody wanted to send) ─┘

While it is ``YIELDING``, the peer's own connection is on its way to us and ours has been refused in its favour.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum

from actorkit._util.backoff import backoff_s
from actorkit.remoting.send_queue import SendQueue
from actorkit.remoting.settings import RemotingSettings

__all__ = ["Backoff", "Route", "RouteInput", "RouteState"]


class Backoff:
    """The waits between attempts to reach one peer: exponentially longer, and never in step with others.

    The wait before attempt n + 1 is ``min(max, min * 2**n)``, less a random part of up to a half ("equal jitter";
    Brooker, "Exponential backoff and jitter", 2015).
    """

    __slots__ = ("_failures", "_max_s", "_min_s", "_uniform")

    def __init__(self, min_s: float, max_s: float, uniform: Callable[[], float]) -> None:
        """``uniform`` draws from [0, 1)."""
        self._min_s = min_s
        self._max_s = max_s
        self._uniform = uniform
        self._failures = 0

    def failed(self) -> float:
        """One more failure: the seconds until the next attempt."""
        self._failures += 1
        return backoff_s(self._failures, self._min_s, self._max_s) * (1.0 - self._uniform() / 2)

    def succeeded(self) -> None:
        """Resets the count of failures."""
        self._failures = 0


class RouteState(Enum):
    """The state of the connection, and what is done to have one."""

    IDLE = "idle"
    DIALING = "dialing"
    YIELDING = "yielding"
    OPEN = "open"
    BACKOFF = "backoff"


class RouteInput(Enum):
    """The inputs of a route."""

    DIAL = "dial"
    OPENED = "opened"
    YIELDED = "yielded"
    FAILED = "failed"
    BROKEN = "broken"
    BROKEN_SOON = "broken soon"
    EXPIRED = "expired"


_S, _I = RouteState, RouteInput
_NEXT: dict[tuple[RouteState, RouteInput], RouteState] = {
    (_S.IDLE, _I.DIAL): _S.DIALING,
    (_S.IDLE, _I.OPENED): _S.OPEN,
    (_S.DIALING, _I.OPENED): _S.OPEN,
    (_S.DIALING, _I.YIELDED): _S.YIELDING,
    (_S.DIALING, _I.FAILED): _S.BACKOFF,
    (_S.YIELDING, _I.OPENED): _S.OPEN,
    (_S.YIELDING, _I.FAILED): _S.BACKOFF,
    (_S.OPEN, _I.BROKEN): _S.IDLE,
    (_S.OPEN, _I.BROKEN_SOON): _S.BACKOFF,
    (_S.BACKOFF, _I.OPENED): _S.OPEN,
    (_S.BACKOFF, _I.EXPIRED): _S.IDLE,
}


class Route:
    """One address."""

    __slots__ = ("address", "backoff", "last_session", "send_queue", "state", "wanted")

    def __init__(self, address: str, settings: RemotingSettings, uniform: Callable[[], float]) -> None:
        self.address = address
        self.state = RouteState.IDLE
        self.send_queue = SendQueue(
            max_messages=settings.outbox_max_messages,
            max_bytes=settings.outbox_max_bytes,
            batch_max_bytes=settings.wire.batch_max_bytes,
        )
        self.backoff = Backoff(settings.backoff_min_s, settings.backoff_max_s, uniform)
        self.wanted = False
        """Somebody wanted to send while nothing was accepted."""
        self.last_session = b""
        """The newest session that was open here."""

    def step(self, event: RouteInput) -> None:
        """Raises ``KeyError`` where that cannot happen in this state: a defect."""
        self.state = _NEXT[self.state, event]

    @property
    def forgettable(self) -> bool:
        """True if nothing would be lost with it but what is known of its past."""
        return self.state is RouteState.IDLE and not self.send_queue
