"""Finds the classes that the running program has declared."""

from __future__ import annotations

from typing import TypeVar

_T = TypeVar("_T")


def entity_classes(base: type[_T]) -> list[type[_T]]:
    """Return the program's entity classes that derive directly from ``base``.

    Call it as ``program.entity_classes``: the test suite replaces it, to hide the classes of other tests.
    """
    return base.__subclasses__()
