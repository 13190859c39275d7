"""The API reference: one page for each public module, with the names in its ``__all__``."""

from __future__ import annotations

import importlib
import inspect
import warnings
from pathlib import Path
from types import ModuleType

from docs._ext.library import prose, table
from tests.compatibility.inventory import PUBLIC_MODULES


def _modules() -> list[ModuleType]:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return [importlib.import_module(name) for name in sorted(PUBLIC_MODULES)]


def _summary(module: ModuleType) -> str:
    return (inspect.getdoc(module) or "").partition("\n\n")[0]


def markdown() -> str:
    rows = [(f"[`{each.__name__}`](api/{each.__name__}.rst)", prose(_summary(each))) for each in _modules()]
    return table(("Module", "Contents"), rows) + "\n\n```{toctree}\n:hidden:\n:glob:\n\napi/*\n```"


def _entry(module: ModuleType, name: str, documented: dict[int, str]) -> str:
    """A class or function that several modules export is documented once, under the first."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", DeprecationWarning)
        value = getattr(module, name)
    if any(each.category is DeprecationWarning and name in str(each.message) for each in caught):
        return ""
    if inspect.ismodule(value):
        return ""
    if not (inspect.isclass(value) or inspect.isroutine(value)) or getattr(value, "__name__", name) != name:
        return f".. py:data:: {name}\n"
    if (first := documented.setdefault(id(value), module.__name__)) != module.__name__:
        return f".. py:data:: {name}\n   :no-index:\n\n   The same as :py:obj:`{first}.{name}`.\n"
    if not inspect.isclass(value):
        return f".. autofunction:: {name}\n"
    if issubclass(value, BaseException):
        return f".. autoexception:: {name}\n   :members:\n   :show-inheritance:\n"
    return f".. autoclass:: {name}\n   :members:\n   :undoc-members:\n"


def write_pages(directory: Path) -> None:
    """Writes only the pages that have changed, so that an incremental build stays quick."""
    directory.mkdir(exist_ok=True)
    documented: dict[int, str] = {}
    pages: dict[Path, str] = {}
    for module in _modules():
        title = module.__name__
        entries = (_entry(module, name, documented) for name in sorted(module.__all__, key=str.casefold))
        head = f"{title}\n{'=' * len(title)}\n\n.. py:module:: {title}\n\n{_summary(module)}\n"
        pages[directory / f"{title}.rst"] = "\n".join((head, *entries))
    for stale in set(directory.glob("*.rst")) - pages.keys():
        stale.unlink()
    for path, text in pages.items():
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            path.write_text(text, encoding="utf-8")
