"""Turns real bookings into a stream of commands, and computes the capacities of the pools.

A booking takes one room on each of its nights at the moment it was made, and gives them back when it was cancelled.
The data knows days only, so each moment is spread within its day by a hash: every run has the same stream.
This module does no I/O. ``driver`` sends the stream to a service.
"""

import csv
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import date, timedelta
from functools import lru_cache
from hashlib import blake2b
from math import ceil
from typing import Literal, NamedTuple

DAY_US = 24 * 60 * 60 * 1_000_000
EPOCH = date(1970, 1, 1)
CHECKOUT_US = 10 * 60 * 1_000_000
"""The time from a hold to its confirmation, on the clock of the data."""
PAID_HOLD_S = 86_400
"""The length of a hold that will be confirmed. It outlasts any outage during a replay."""
ABANDONED_HOLD_S = 1
WHOLE_POOL = ""
"""Stands for the one capacity of a pool without slots."""
_UNITS_TAKEN = {"reserve": 1, "confirm": 0, "expire": -1, "release": -1}


class Booking(NamedTuple):
    """One row of the data set. Rows that are equal in every column are still different bookings."""

    number: int
    """The row number, from 1, which identifies the booking."""
    hotel: str
    arrival: date
    lead_days: int
    nights: int
    released: date | None
    """The day of the cancellation or the no-show, or ``None`` if the guest came."""


class Item(NamedTuple):
    """What a stay takes of one pool: one unit in each of these slots."""

    pool: str
    slots: tuple[str, ...]


class Command(NamedTuple):
    """One call to the service. The fields' order is the stream's order."""

    at_us: int
    booking: int
    op: Literal["reserve", "confirm", "expire", "release"]
    """``expire`` waits until the service has expired the hold, and then tries to confirm it."""
    hotel: str
    nights: tuple[str, ...]
    hold_s: int | None = None

    @property
    def key(self) -> str:
        """The idempotency key: however often the command is sent, it acts once."""
        return f"{self.op}-{self.booking}"

    def items(self, *, atomic: bool) -> list[Item]:
        """A hotel is one pool, and its nights are slots. If ``atomic``, each night is a pool of its own."""
        if atomic:
            return [Item(f"{self.hotel}-{night}", (WHOLE_POOL,)) for night in self.nights]
        return [Item(self.hotel, self.nights)]


class CapacityRule(NamedTuple):
    """The capacity of each night: a fraction of its own peak demand, or the same number of units for all."""

    fraction: float | None
    units: int

    @classmethod
    def parse(cls, text: str) -> CapacityRule:
        """``0.8`` is a fraction of the peak demand, ``20`` a number of units. Raises ``ValueError``."""
        if text.isascii() and text.isdigit():
            return cls(None, int(text))
        fraction = float(text)
        if not 0 < fraction <= 1000:
            raise ValueError(f"{text} is not a valid fraction of the peak demand. Give a number above 0.")
        return cls(fraction, 0)

    def capacity(self, peak: int) -> int:
        """Return a night's capacity. A fraction gives at least 1, so that every night has a room to sell."""
        return self.units if self.fraction is None else max(1, ceil(peak * self.fraction))


def parse_bookings(lines: Iterable[str]) -> list[Booking]:
    """Parse the lines of ``hotel_bookings.csv``, header included."""
    rows = csv.reader(lines)
    next(rows)
    bookings: list[Booking] = []
    for number, (hotel, arrival_text, lead_days, nights, released) in enumerate(rows, start=1):
        arrival = date.fromisoformat(arrival_text)
        released_on = arrival - timedelta(days=int(released)) if released else None
        bookings.append(Booking(number, hotel, arrival, int(lead_days), int(nights), released_on))
    return bookings


def command_stream(bookings: Iterable[Booking], *, branches: int = 1, limit: int | None = None) -> list[Command]:
    """Return the bookings' commands, ordered by time. ``limit`` keeps only the earliest bookings.

    With several ``branches``, the bookings of the hotel ``city`` are dealt out to ``city-1``, ``city-2`` and so on.
    """
    made = sorted((_made_at_us(booking), booking) for booking in bookings)
    commands: list[Command] = []
    for reserved_at_us, booking in made[:limit]:
        hotel = booking.hotel
        if branches > 1:
            hotel += f"-{booking.number % branches + 1}"
        nights = _nights(booking.arrival, booking.nights)
        commands.append(Command(reserved_at_us, booking.number, "reserve", hotel, nights))
        if booking.released is not None:
            released_at_us = _released_at_us(booking.released, reserved_at_us, booking.number)
            commands.append(Command(released_at_us, booking.number, "release", hotel, nights))
    commands.sort()
    return commands


def with_holds(stream: Sequence[Command], *, abandoned: float) -> list[Command]:
    """Turn each reservation into a hold. The share ``abandoned`` of the bookings expires, and the rest is confirmed."""
    released_at_us = {command.booking: command.at_us for command in stream if command.op == "release"}
    commands: list[Command] = []
    for command in stream:
        is_abandoned = _spread("abandon", command.booking) < abandoned
        if command.op == "release":
            if not is_abandoned:
                commands.append(command)
        elif is_abandoned:
            commands.append(command._replace(hold_s=ABANDONED_HOLD_S))
            commands.append(command._replace(op="expire"))
        else:
            paid_at_us = command.at_us + CHECKOUT_US
            if command.booking in released_at_us:
                paid_at_us = min(paid_at_us, released_at_us[command.booking])
            commands.append(command._replace(hold_s=PAID_HOLD_S))
            commands.append(command._replace(op="confirm", at_us=paid_at_us))
    # The sort is stable, so the steps of a booking keep their order when their times are equal.
    commands.sort(key=lambda command: (command.at_us, command.booking))
    return commands


def peak_demand(stream: Iterable[Command], *, atomic: bool = False) -> dict[tuple[str, str], int]:
    """Return the most units that each pool would hold at once in each slot, if it rejected nothing."""
    held: Counter[tuple[str, str]] = Counter()
    peak: dict[tuple[str, str], int] = {}
    for command in stream:
        for pool, slots in command.items(atomic=atomic):
            for slot in slots:
                place = (pool, slot)
                held[place] += _UNITS_TAKEN[command.op]
                peak[place] = max(peak.get(place, 0), held[place])
    return peak


def capacities_of(stream: Iterable[Command], rule: CapacityRule, *, atomic: bool = False) -> dict[str, dict[str, int]]:
    """Return the pools that the stream needs, each with the capacities of its slots in the order of their dates."""
    pools: dict[str, dict[str, int]] = {}
    for (pool, slot), peak in sorted(peak_demand(stream, atomic=atomic).items()):
        pools.setdefault(pool, {})[slot] = rule.capacity(peak)
    return pools


@lru_cache(maxsize=16_384)
def _nights(arrival: date, nights: int) -> tuple[str, ...]:
    """Return the dates of a stay. A guest who leaves on the day of arrival takes the room of that night."""
    return tuple(str(arrival + timedelta(days=day)) for day in range(max(1, nights)))


def _made_at_us(booking: Booking) -> int:
    day = booking.arrival - timedelta(days=booking.lead_days)
    return _start_us(day) + int(_spread("reserve", booking.number) * DAY_US)


def _released_at_us(day: date, reserved_at_us: int, number: int) -> int:
    """Return a time within the day, and after the booking was made."""
    earliest_us = max(_start_us(day), reserved_at_us + 1)
    latest_us = _start_us(day) + DAY_US
    return earliest_us + int(_spread("release", number) * max(0, latest_us - earliest_us))


def _start_us(day: date) -> int:
    return (day - EPOCH).days * DAY_US


def _spread(what: str, number: int) -> float:
    """Return a number in [0, 1) that is the same in every run."""
    digest = blake2b(f"0/{what}/{number}".encode(), digest_size=7).digest()
    return int.from_bytes(digest, "big") / (1 << 56)
