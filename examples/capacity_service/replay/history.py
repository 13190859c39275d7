"""Checks the answers of a replay against the order of each pool's versions. This module does no I/O.

Requests race, so nobody knows in advance which booking gets the last room. But each answer has the version of its
pool. Sorted by version, the answers are the pool's history, and one thread can recompute each of them:

    version 7: booking 12 is granted, and 0 rooms remain
    version 7: booking 11 is rejected, which is right only if one of its nights is full now
    version 8: booking 3 is released, and 1 room remains

No answer has the version of an expiry. From the grant of an abandoned hold until the version at which it was found
expired, an answer is therefore right with or without that hold's room.
"""

from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import NamedTuple


class Kind(IntEnum):
    """What an answer reports. The entries of one version are checked in this order."""

    EXPIRED = 0
    """An abandoned hold has expired, at this version or before."""
    RESERVED = 1
    ABANDONED = 2
    """A hold was granted, and will expire."""
    RELEASED = 3
    REJECTED = 4
    SHOWN = 5
    """A node's view has shown the sum of the pool's remaining units."""


class Entry(NamedTuple):
    """One answer about one pool. The fields' order is the history's order."""

    version: int
    kind: Kind
    remaining: int
    slots: tuple[str, ...] = ()
    """The slots of the booking, or the one that a rejection names."""
    booking: int = 0

    def __str__(self) -> str:
        if self.kind is Kind.SHOWN:
            return f"a view shows {self.remaining} remaining at version {self.version}"
        return f"booking {self.booking} is {self.kind.name.lower()} at version {self.version}, {self.remaining} remain"


class PoolFigures(NamedTuple):
    """A pool after the replay: its version, and each slot's capacity and remaining units."""

    version: int
    slots: dict[str, tuple[int, int]]


class Histories:
    """Collects the answers about all pools, in any order. ``capacities`` has the slots of each pool."""

    def __init__(self, capacities: Mapping[str, Mapping[str, int]]) -> None:
        self.capacities = capacities
        self._entries: dict[str, set[Entry]] = {pool: set() for pool in capacities}
        self._confirmations = dict.fromkeys(capacities, 0)

    def add(self, pool: str, entry: Entry) -> None:
        self._entries[pool].add(entry)

    def add_confirmation(self, pool: str) -> None:
        """Count a confirmation. It takes a version, which its answer does not have, and changes no units."""
        self._confirmations[pool] += 1

    def check(self, differs: Callable[[str], None]) -> dict[str, PoolFigures]:
        """Report each wrong answer to ``differs``, and return the figures that each pool must have now."""
        figures: dict[str, PoolFigures] = {}
        for pool, capacities in self.capacities.items():
            model = _Model(capacities)
            for entry in sorted(self._entries[pool]):
                mistake = model.apply(entry)
                if mistake:
                    differs(f"pool {pool}: {entry}, but {mistake}")
            slots = {slot: (capacity, model.free[slot]) for slot, capacity in capacities.items()}
            figures[pool] = PoolFigures(model.events + self._confirmations[pool], slots)
        return figures


class _Model:
    """One pool, which takes the entries of its history in their order."""

    def __init__(self, capacities: Mapping[str, int]) -> None:
        self.events = 1  # The pool's creation.
        self.free = dict(capacities)
        """The remaining units of each slot, if none of the holds in ``_expiring`` has expired yet."""
        self._expiring = dict.fromkeys(capacities, 0)
        self._last_write = 1

    def apply(self, entry: Entry) -> str:
        """Return what is wrong with the entry, or an empty text."""
        match entry.kind:
            case Kind.RESERVED:
                return self._write(entry, -1)
            case Kind.RELEASED:
                return self._write(entry, 1)
            case Kind.ABANDONED:
                mistake = self._write(entry, -1)
                for slot in entry.slots:
                    self._expiring[slot] += 1
                return mistake
            case Kind.EXPIRED:
                self.events += 1
                for slot in entry.slots:
                    self._expiring[slot] -= 1
                    self.free[slot] += 1
                return ""
            case Kind.REJECTED:
                if entry.remaining:
                    return "it needs only one unit"
                return self._check_remaining(entry)
            case Kind.SHOWN:
                free = sum(self.free.values())
                return _outside(entry.remaining, free, free + sum(self._expiring.values()))

    def _write(self, entry: Entry, units: int) -> str:
        self.events += 1
        for slot in entry.slots:
            self.free[slot] += units
        if entry.version <= self._last_write:
            return "another write has that version"
        self._last_write = entry.version
        return self._check_remaining(entry)

    def _check_remaining(self, entry: Entry) -> str:
        least = min(self.free[slot] for slot in entry.slots)
        most = min(self.free[slot] + self._expiring[slot] for slot in entry.slots)
        if most < 0:
            return f"a night is oversold by {-most}"
        return _outside(entry.remaining, max(0, least), most)


def _outside(remaining: int, least: int, most: int) -> str:
    if least <= remaining <= most:
        return ""
    if least == most:
        return f"the earlier answers leave {least}"
    return f"the earlier answers leave {least} to {most}"
