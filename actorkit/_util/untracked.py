"""Takes single objects out of the sight of the cycle collector, as CPython does with a tuple of strings.

A full collection visits every item of every tracked container, and no task runs meanwhile. For a large view that would
take seconds. An untracked object is still freed with its last reference, but a cycle through it is never freed.

No setting of the collector changes. Without ``ctypes`` or CPython's C API, objects simply stay tracked.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import is_dataclass
from gc import is_tracked
from types import MemberDescriptorType
from typing import Final, TypeVar

import msgspec

T = TypeVar("T")


def _find_untrack() -> Callable[[object], object]:
    try:
        import ctypes

        # A prototype of our own leaves the shared attributes of ``pythonapi`` as they are.
        return ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))
    except (ImportError, AttributeError):
        return lambda container: None


untrack: Final = _find_untrack()
"""The bare C function. Pass only tuples, or objects for which ``gc.is_tracked`` is true: others corrupt memory."""


def untracked(container: T) -> T:
    """Untrack and return a list, set, tuple or record that will never be part of a reference cycle."""
    if is_tracked(container):
        untrack(container)
    return container


def is_sealed(cls: type[object] | None) -> bool:
    """Return whether this is a record class with no code that could make a decoded instance refer to itself."""
    if not isinstance(cls, type) or hasattr(cls, "__post_init__"):
        return False
    if issubclass(cls, msgspec.Struct):
        config = cls.__struct_config__
        return config.frozen and not config.dict
    if not is_dataclass(cls) or cls.__setattr__ is object.__setattr__:  # Not a frozen dataclass.
        return False
    # Any method or property may cache an object that refers back to the record.
    attributes = [each for base in cls.__mro__ for name, each in vars(base).items() if not name.startswith("__")]
    return all(isinstance(each, MemberDescriptorType) or not hasattr(each, "__get__") for each in attributes)
