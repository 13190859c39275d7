"""Turns real bookings into a stream of commands, and computes the correct outcome of each.

A booking takes one unit of each of its pools at the moment it was made, and gives it back when it was cancelled. The
data knows days only, so each moment is spread within its day by a hash: the same seed always gives the same stream.
This module does no I/O. ``driver`` sends the stream to a service, and compares the answers.
"""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import date, timedelta
from enum import Enum
from hashlib import blake2b
from itertools import groupby
from math import ceil
from typing import Literal, NamedTuple

__all__ = [
    "Booking",
    "CapacityRule",
    "Command",
    "Outcome",
    "PoolFigures",
    "PoolsBy",
    "Recomputation",
    "command_stream",
    "parse_bookings",
    "peak_demand",
    "recompute",
    "requests_of",
    "with_holds",
]

DAY_US = 24 * 60 * 60 * 1_000_000
EPOCH = date(1970, 1, 1)
CHECKOUT_US = 10 * 60 * 1_000_000
"""The time from a hold to its confirmation, on the clock of the data."""
PAID_HOLD_S = 86_400
"""The length of a hold that will be confirmed. It outlasts any outage during a replay."""
ABANDONED_HOLD_S = 1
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


class PoolsBy(Enum):
    """The ways to divide bookings into pools."""

    ARRIVAL = "arrival"
    """The arrivals at one hotel on one day: a booking is one unit of one pool."""
    NIGHT = "night"
    """One night at one hotel: a booking is one unit of as many pools as it has nights."""


class Command(NamedTuple):
    """One call to the service. The fields' order is the stream's order."""

    at_us: int
    booking: int
    op: Literal["reserve", "confirm", "expire", "release"]
    """``expire`` waits until the service has expired the hold, and then tries to confirm it."""
    pool: str
    hold_s: int | None = None

    @property
    def key(self) -> str:
        """The idempotency key: however often the command is sent, it acts once."""
        return f"{self.op}-{self.booking}"


class Outcome(NamedTuple):
    """The result of a command. ``accepted`` is ``None`` if it is not sent, because its booking was rejected."""

    accepted: bool | None
    remaining: int


class PoolFigures(NamedTuple):
    """The figures that ``GET /rpc/pools/{pool_id}`` must return after the replay."""

    capacity: int
    reserved: int
    remaining: int


class Recomputation(NamedTuple):
    """The right answers: one outcome for each command, and each pool's figures at the end."""

    outcomes: list[Outcome]
    pools: dict[str, PoolFigures]


class CapacityRule(NamedTuple):
    """The capacity of each pool: a fraction of its own peak demand, or the same number of units for all."""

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
        """Return a pool's capacity. A fraction gives at least 1, so that every pool has a unit to sell."""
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


def command_stream(
    bookings: Iterable[Booking], *, by: PoolsBy = PoolsBy.ARRIVAL, limit: int | None = None, seed: int = 0
) -> list[Command]:
    """Return the bookings' commands, ordered by time. ``limit`` keeps only the earliest bookings."""
    made = sorted((_made_at_us(booking, seed), booking) for booking in bookings)
    commands: list[Command] = []
    for reserved_at_us, booking in made[:limit]:
        pools = _pools(booking, by)
        commands += [Command(reserved_at_us, booking.number, "reserve", pool) for pool in pools]
        if booking.released is not None:
            released_at_us = _released_at_us(booking.released, reserved_at_us, booking.number, seed)
            commands += [Command(released_at_us, booking.number, "release", pool) for pool in pools]
    commands.sort()
    return commands


def with_holds(stream: Sequence[Command], *, abandoned: float, seed: int = 0) -> list[Command]:
    """Turn each reservation into a hold. The share ``abandoned`` of the bookings expires, and the rest is confirmed.

    An expiry follows its hold directly. The service expires holds by its own clock, so a command between the two
    would have two correct answers.
    """
    released_at_us = {command.booking: command.at_us for command in stream if command.op == "release"}
    commands: list[Command] = []
    for request in requests_of(stream, atomic=True):
        stay = stream[request.start : request.stop]
        first = stay[0]
        is_abandoned = _spread("abandon", first.booking, seed) < abandoned
        if first.op == "release":
            if not is_abandoned:
                commands += stay
        elif is_abandoned:
            commands += [night._replace(hold_s=ABANDONED_HOLD_S) for night in stay]
            commands += [night._replace(op="expire") for night in stay]
        else:
            paid_at_us = first.at_us + CHECKOUT_US
            if first.booking in released_at_us:
                paid_at_us = min(paid_at_us, released_at_us[first.booking])
            commands += [night._replace(hold_s=PAID_HOLD_S) for night in stay]
            commands += [night._replace(op="confirm", at_us=paid_at_us) for night in stay]
    # The sort is stable, so the steps of a booking keep their order when their times are equal.
    commands.sort(key=lambda command: (command.at_us, command.booking))
    return commands


def peak_demand(stream: Iterable[Command]) -> dict[str, int]:
    """Return the most units that each pool would hold at once, if it rejected nothing."""
    held: dict[str, int] = {}
    peak: dict[str, int] = {}
    for command in stream:
        held[command.pool] = held.get(command.pool, 0) + _UNITS_TAKEN[command.op]
        peak[command.pool] = max(peak.get(command.pool, 0), held[command.pool])
    return peak


def requests_of(stream: Sequence[Command], *, atomic: bool) -> Iterator[range]:
    """Yield the indexes of each request's commands: one command or, if ``atomic``, all nights of a stay."""
    first = 0
    for _, commands in groupby(stream, lambda command: command.key if atomic else command):
        end = first + len(list(commands))
        yield range(first, end)
        first = end


def recompute(stream: Sequence[Command], capacities: Mapping[str, int], *, atomic: bool = False) -> Recomputation:
    """Run the stream in one thread, and return the results that the service must match.

    If ``atomic``, one full night rejects all nights of a stay.
    """
    holders: dict[str, set[int]] = {pool: set() for pool in capacities}
    outcomes: list[Outcome] = []
    for request in requests_of(stream, atomic=atomic):
        commands = stream[request.start : request.stop]
        fits = all(len(holders[command.pool]) < capacities[command.pool] for command in commands)
        for command in commands:
            held = holders[command.pool]
            accepted: bool | None = True
            if command.op == "reserve":
                accepted = fits
                if fits:
                    held.add(command.booking)
            elif command.booking not in held:
                accepted = None
            elif command.op != "confirm":
                held.remove(command.booking)
            outcomes.append(Outcome(accepted, capacities[command.pool] - len(held)))
    pools = {
        pool: PoolFigures(capacity, len(holders[pool]), capacity - len(holders[pool]))
        for pool, capacity in capacities.items()
    }
    return Recomputation(outcomes, pools)


def _pools(booking: Booking, by: PoolsBy) -> list[str]:
    days = 1 if by is PoolsBy.ARRIVAL else booking.nights
    return [f"{booking.hotel}-{booking.arrival + timedelta(days=day)}" for day in range(days)]


def _made_at_us(booking: Booking, seed: int) -> int:
    day = booking.arrival - timedelta(days=booking.lead_days)
    return _start_us(day) + int(_spread("reserve", booking.number, seed) * DAY_US)


def _released_at_us(day: date, reserved_at_us: int, number: int, seed: int) -> int:
    """Return a time within the day, and after the booking was made."""
    earliest_us = max(_start_us(day), reserved_at_us + 1)
    latest_us = _start_us(day) + DAY_US
    return earliest_us + int(_spread("release", number, seed) * max(0, latest_us - earliest_us))


def _start_us(day: date) -> int:
    return (day - EPOCH).days * DAY_US


def _spread(what: str, number: int, seed: int) -> float:
    """Return a number in [0, 1) that is the same in every run."""
    digest = blake2b(f"{seed}/{what}/{number}".encode(), digest_size=7).digest()
    return int.from_bytes(digest, "big") / (1 << 56)
