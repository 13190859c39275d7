"""Effects (a shell): carries out what a pure core has decided, and wakes the core when its time has come."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, Generic, Protocol, TypeVar

__all__ = ["Effects"]

E_co = TypeVar("E_co", covariant=True)

_TIMER_MIN_S: Final = 0.001


class _Core(Protocol[E_co]):
    @property
    def wake_s(self) -> float | None: ...
    def tick(self, now: float) -> None: ...
    def poll(self) -> Sequence[E_co]: ...


class Effects(Generic[E_co]):
    """The effects of one core, each given to ``do``."""

    def __init__(self, core: _Core[E_co], do: Callable[[E_co], None]) -> None:
        self._core = core
        self._do = do
        self._loop = asyncio.get_running_loop()
        self._carrying_out = False
        self._timer: asyncio.Handle | None = None
        self._due_s = 0.0
        """The time when the timer is due: uvloop's handle for the next moment does not know it."""

    def carry_out(self) -> None:
        """Carries out the effects of an input, in order; those of an input that one of them causes come after them."""
        if self._carrying_out:
            return
        self._carrying_out = True
        try:
            while effects := self._core.poll():
                for effect in effects:
                    self._do(effect)
        finally:
            self._carrying_out = False
        wake_s = self._core.wake_s
        if self._timer is not None and (wake_s is None or wake_s < self._due_s):
            self.cancel_timer()
        if self._timer is None and wake_s is not None:
            self._due_s = max(wake_s, self._loop.time() + _TIMER_MIN_S)
            self._timer = self._loop.call_at(self._due_s, self._tick)

    def cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tick(self) -> None:
        self._timer = None
        self._core.tick(self._loop.time())
        self.carry_out()
