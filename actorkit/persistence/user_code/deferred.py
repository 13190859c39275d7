"""Postpones a declaration whose annotations name something that does not exist yet.

A handler may return a class that is defined further down in its module, or in a module that imports this one. Such a
declaration is completed on its first use, or else when a system starts. Any other mistake is raised at once.
"""

import sys
import threading
from collections.abc import Callable
from functools import cache
from typing import Any, Final

from actorkit.errors import DeclarationError
from actorkit.persistence.user_code.sources import globals_of, source_of

_postponed: Final[dict[int, tuple[Any, str, Callable[[], Any]]]] = {}
"""By the ``id`` of each stand-in: the stand-in, the name of its user's module, and the function that declares it."""
_completing: Final[set[int]] = set()
_lock: Final = threading.RLock()


def declare_when_possible[T](cls: type[T], declare: Callable[[], T], by: Any, /, **known: Any) -> T:
    """Return ``declare()``, or else a stand-in that turns into its result when an attribute beyond ``known`` is read.

    ``by`` is the user's class or function.
    """
    try:
        return declare()
    except DeclarationError as error:
        if not _may_pass(error, by.__module__):
            raise
    base: Any = cls
    stand_in: T = object.__new__(_stand_in_for(base))
    vars(stand_in).update(known)
    _postponed[id(stand_in)] = stand_in, by.__module__, declare
    return stand_in


def complete_declarations() -> None:
    """Complete the postponed declarations of all imported modules. Raises ``DeclarationError``."""
    for stand_in, module, _ in list(_postponed.values()):
        # Python forgets a module whose import has failed.
        if module in sys.modules:
            _complete(stand_in)


def _may_pass(error: BaseException, module: str) -> bool:
    """Return whether the cause of an error may be gone once the running imports have ended."""
    while error.__cause__ is not None and isinstance(error, DeclarationError):
        error = error.__cause__
    if isinstance(error, NameError):
        outline = source_of(globals_of(sys.modules.get(module))).outline()
        return outline is not None and error.name in outline.binding
    # A lazy import has reached a module that is still being imported.
    if isinstance(error, AttributeError):
        return bool(globals_of(error.obj))
    return isinstance(error, ImportError) and not isinstance(error, ModuleNotFoundError)


@cache
def _stand_in_for(cls: Any) -> Any:
    """Return a subclass that completes itself before a read. The class itself stays fast, because each call uses it.

    ``__getattr__`` would miss the class's defaults, and a ``cached_property`` would put its value in the old dict.
    """

    def read(stand_in: Any, name: str) -> Any:
        if not name.startswith("__") and name not in vars(stand_in):
            _complete(stand_in)
        return object.__getattribute__(stand_in, name)

    return type(cls.__name__, (cls,), {"__getattribute__": read})


def _complete(stand_in: Any) -> None:
    with _lock:
        if id(stand_in) not in _postponed or id(stand_in) in _completing:
            return
        _completing.add(id(stand_in))
        try:
            result = _postponed[id(stand_in)][2]()
        finally:
            _completing.remove(id(stand_in))
        # The result's bound methods must see the same attributes.
        stand_in.__dict__ = vars(result)
        stand_in.__class__ = type(result)
        del _postponed[id(stand_in)]
