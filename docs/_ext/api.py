"""The API reference: one page for each public module, with the names in its ``__all__``."""

from __future__ import annotations

import importlib
import inspect
import re
import warnings
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import actorkit
from actorkit.persistence.commands import Method
from docs._ext.library import prose, summary, table
from tests.compatibility.inventory import PUBLIC_MODULES


def _modules() -> list[ModuleType]:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return [importlib.import_module(name) for name in sorted(PUBLIC_MODULES)]


def markdown() -> str:
    rows = [(f"[`{each.__name__}`](api/{each.__name__}.rst)", prose(summary(each))) for each in _modules()]
    rows.append(("[Returned objects](api/returned.rst)", "Objects that you get from the API and never import."))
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
    entry = f".. autoclass:: {name}\n   :members:\n   :undoc-members:\n"
    # The store's protocols and Limit inherit methods from classes that have no page.
    if any(base.__module__ in ("actorkit.journal.parts", "actorkit.limits.control") for base in value.__bases__):
        entry += "   :inherited-members: Protocol\n"
    elif name == "PostgresJournal":
        entry += "   :inherited-members: ComposedStore\n"
    return entry


def _returned_types(cls: type) -> Iterator[type]:
    """The library's classes that the public methods and properties of ``cls`` name in their return annotations."""
    for name, member in vars(cls).items():
        function = inspect.unwrap(member.fget if isinstance(member, property) else member)
        if inspect.isfunction(function) and not name.startswith("_"):
            for word in re.findall(r"\w+", str(function.__annotations__.get("return", ""))):
                found = function.__globals__.get(word)
                if inspect.isclass(found) and re.match(r"actorkit\.(?!_)", found.__module__):
                    yield found


def _returned_page(documented: dict[int, str]) -> str:
    exported = [value for name in actorkit.__all__ if inspect.isclass(value := getattr(actorkit, name))]
    classes = {Method, *(found for cls in exported for found in _returned_types(cls) if id(found) not in documented)}
    head = (
        "Returned objects\n================\n\nYou get these objects from the API and never import them. For example, "
        "``self.context`` in a handler is an ``EntityContext``, and ``pool.reserve`` is a ``Method``.\n"
    )
    ordered = sorted(classes, key=lambda cls: cls.__name__)
    entries = (
        f".. autoclass:: {cls.__module__}.{cls.__name__}()\n   :members:\n   :undoc-members:\n" for cls in ordered
    )
    return "\n".join((head, *entries))


def write_pages(directory: Path) -> None:
    """Writes only the pages that have changed, so that an incremental build stays quick."""
    directory.mkdir(exist_ok=True)
    documented: dict[int, str] = {}
    pages: dict[Path, str] = {}
    for module in _modules():
        title = module.__name__
        entries = (_entry(module, name, documented) for name in sorted(module.__all__, key=str.casefold))
        head = f"{title}\n{'=' * len(title)}\n\n.. py:module:: {title}\n\n{summary(module)}\n"
        pages[directory / f"{title}.rst"] = "\n".join((head, *entries))
    pages[directory / "returned.rst"] = _returned_page(documented)
    for stale in set(directory.glob("*.rst")) - pages.keys():
        stale.unlink()
    for path, page in pages.items():
        # Listing every member in the table of contents would slow down the sidebar of every page.
        text = f":tocdepth: 2\n\n{page}"
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            path.write_text(text, encoding="utf-8")
