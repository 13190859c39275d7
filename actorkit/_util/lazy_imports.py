"""Keeps tools that read all attributes of a module from importing the extras."""

from collections.abc import Callable
from types import LazyImportType
from typing import Any


def dir_without_lazy_imports(variables: dict[str, Any]) -> Callable[[], list[str]]:
    """Return a ``__dir__`` for the module with these ``globals()``. It leaves out the unresolved lazy imports.

    freezegun reads every name in ``dir()`` of every module, after it has replaced ``datetime``. That would import all
    installed extras, which takes seconds. SQLAlchemy would also keep the fake class, and later reject the real one.
    """

    def names() -> list[str]:
        return [name for name, value in variables.copy().items() if type(value) is not LazyImportType]

    return names
