"""Access to the real bookings."""

import gzip
from functools import cache

from examples.capacity_service.replay.bookings import Booking, parse_bookings
from examples.capacity_service.replay.command import BOOKINGS_FILE


@cache
def real_bookings() -> list[Booking]:
    with gzip.open(BOOKINGS_FILE, "rt") as lines:
        return parse_bookings(lines)
