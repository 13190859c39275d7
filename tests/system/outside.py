"""The world around the shop: its time and its outside services. No restore takes them back."""

import asyncio
import time
from collections import Counter, defaultdict
from datetime import UTC, datetime, timedelta

from actorkit import Rejected
from actorkit.clock import SystemClock

START = datetime(2020, 1, 1, tzinfo=UTC)


class SkippingClock(SystemClock):
    """Runs from `START` at the real speed, and skips whole hours.

    Every period of the application is a whole number of hours too. So the seconds that a test really takes decide
    nothing, and a period is over exactly when that many hours have been skipped.
    """

    def __init__(self) -> None:
        self.skipped_h = 0
        self.lease_skipped_s = 0.0
        self._began_ns = time.monotonic_ns()

    def now(self) -> datetime:
        return START + timedelta(hours=self.skipped_h, microseconds=(time.monotonic_ns() - self._began_ns) // 1000)

    def wall_us(self) -> int:
        return (self.now() - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1)

    def lease_s(self) -> float:
        return super().lease_s() + self.lease_skipped_s


class Ledger:
    """The books of the hall and the bank. They enter each request once, by its key, and refuse none."""

    def __init__(self) -> None:
        self.keys: set[str] = set()
        self.payment_ids: set[str] = set()
        self.holds: Counter[str] = Counter()
        """How often each seat was held, less how often it was freed."""
        self.payments: Counter[str] = Counter()
        """The same for the payments and refunds for each seat."""

    def enter(self, key: str, seat: str, *, seats: int = 0, payments: int = 0) -> None:
        if key not in self.keys:
            self.keys.add(key)
            self.holds[seat] += seats
            self.payments[seat] += payments


class Outside:
    """A service that recognizes a repeated request by its key, as a bank does, and the receiver of a webhook."""

    def __init__(self) -> None:
        self.keys: dict[str, set[str]] = defaultdict(set)
        """The step keys under which each action was requested. Each key is one effect."""
        self.garbled: set[str] = set()
        """The orders whose inspection gives a bad report."""
        self.supplier_is_down = False
        self.supplier_calls: Counter[str] = Counter()
        self.ledger = Ledger()
        self.trouble = ""
        """A step and its trouble, such as `collect declines` or `notify fails`."""
        self.tariff = 0
        self.engraver_is_on = asyncio.Event()
        self.engraving: list[str] = []
        """The gifts whose step is running now."""
        self.receipts: list[tuple[str, str]] = []
        """The shopper and note of each webhook call since the last check."""
        self.failures: list[Exception] = []
        """The errors that would have ended a node's process."""

    def make_trouble(self, step: str) -> None:
        if self.trouble == f"{step} declines":
            raise Rejected("The service has declined.")
        if self.trouble == f"{step} fails":
            raise ConnectionError("The service is down.")

    def act(self, what: str, key: str) -> None:
        self.keys[what].add(key)
