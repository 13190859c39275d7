"""The orders of ``baskets.py``. The service has a pool with slots for each seller, and SQL a row for each slot."""

import random
from collections.abc import Iterator, Sequence
from datetime import date, timedelta
from typing import NamedTuple

from bench.compare.service.loads import CAPACITY, Request, basket, basket_of_slots

SMALL_HALL_SEATS = 100
NIGHTS_MAX = 7


class Load(NamedTuple):
    first_pool: int
    """All numbers from here on have as many digits, so SQL locks a seller's rows in the order of the slots."""
    sellers: int
    slots: dict[str, int]
    """The capacities of each seller."""
    orders: Sequence[Sequence[int]]
    """The slots that an order may take, by their places."""
    has_slots: bool = True
    """If false, the service too has a pool for each thing, and an order is a transaction."""

    def pools(self, *, in_slots: bool) -> dict[int, int | dict[str, int]]:
        """Return the capacity or the slots of each pool."""
        if in_slots and self.has_slots:
            return {self.first_pool + seller: self.slots for seller in range(self.sellers)}
        return dict(enumerate([*self.slots.values()] * self.sellers, self.first_pool))

    def baskets(self, *, in_slots: bool) -> Iterator[tuple[Request, int]]:
        """An endless series of baskets, each with its units. Every basket has a new key."""
        ids = [*self.slots]
        while True:
            seller = random.randrange(self.sellers)
            places = random.choice(self.orders)
            if in_slots and self.has_slots:
                yield basket_of_slots(self.first_pool + seller, [ids[place] for place in places]), len(places)
            else:
                yield basket(self.first_pool + seller * len(ids) + place for place in places), len(places)


def _hotels(first_pool: int, nights: int) -> Load:
    slots = {str(date(2030, 1, 1) + timedelta(night)): CAPACITY for night in range(nights)}
    lengths = range(1, NIGHTS_MAX + 1)
    stays = [range(first, first + length) for first in range(nights - NIGHTS_MAX + 1) for length in lengths]
    return Load(first_pool, 99, slots, stays)


def _halls(first_pool: int, halls: int, seats: int = CAPACITY) -> Load:
    """The hall comes after the ticket types. That favours SQL, which then locks the busiest row last."""
    slots = {"adult": CAPACITY, "child": CAPACITY, "student": CAPACITY, "hall": seats}
    return Load(first_pool, halls, slots, [(0, 3), (1, 3), (2, 3)])


LOADS = {
    "month": _hotels(10_000, 30),
    "year": _hotels(20_000, 365),
    "halls": _halls(60_000, 6),
    "sold-out": _halls(70_000, 1, SMALL_HALL_SEATS),
    "pools": _halls(80_000, 1)._replace(has_slots=False),
}
