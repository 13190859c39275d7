"""Decides which entity classes a test's nodes can see.

A node takes all living subclasses of ``PersistentActor`` for its program, and describes each of them when it starts.
The suite defines many hundreds. So a test sees only the classes that it would see if its file ran alone. That makes
each start cheap, and keeps a test independent of the files that were collected with it.
"""

import gc
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from itertools import filterfalse
from pathlib import Path
from typing import Any

from actorkit import PersistentActor, ShardedActor
from actorkit._base import program

_PROJECT = Path(__file__).parents[2]
_FOLDERS = ("tests", "examples", "bench")
_IMPORT = re.compile(rf"from ((?:{'|'.join(_FOLDERS)})[\w.]*|\.\w*) import (\([^)]*\)|.*)")
_DOTTED_NAME = re.compile(rf"\b(?:{'|'.join(_FOLDERS)})(?:\.\w+)+")

_known: dict[int, str] = {}
"""The module of each entity class that was alive when the previous test began, by the class's ``id``."""
GENERATED: set[str] = set()
"""The modules that tests have generated. Caches keep their classes alive, and no later test may see those."""
_frozen_for: set[Path] = set()
"""The test files for which the objects of earlier tests have been taken out of garbage collections."""


@contextmanager
def classes_of(test_file: Path) -> Iterator[None]:
    """Hide the entity classes of the tests, examples and benchmarks that ``test_file`` does not use.

    Classes that earlier tests defined are collected first, and the others stay alive. A leftover class could share the
    name of a test's own class, and one that was collected between two starts would turn a rollback into a new release.
    """
    kept = _living()
    # Hundreds of tests leave so many objects that each collection takes a second, so each file freezes them once.
    if not _is_steady(kept) or test_file not in _frozen_for:
        kept.clear()
        has_frozen = _collect_leftovers()
        if has_frozen:
            _frozen_for.add(test_file)
        kept = _living()
    unused = _unused_modules(test_file) | GENERATED
    hidden = {cls for cls in kept if _known.get(id(cls)) in unused}

    def visible(base: type[Any]) -> list[type[Any]]:
        return list(filter(program.running.has, filterfalse(hidden.__contains__, base.__subclasses__())))

    original = program.entity_classes
    program.entity_classes = visible
    try:
        yield
    finally:
        program.entity_classes = original
        kept.clear()
        hidden.clear()


def _living() -> list[type[Any]]:
    found = [*PersistentActor.__subclasses__(), *ShardedActor.__subclasses__()]
    for cls in found:
        found += cls.__subclasses__()
    return found


def _is_steady(living: list[type[Any]]) -> bool:
    return set(map(id, living)) == _known.keys()


def _collect_leftovers() -> bool:
    """Collect garbage, and return whether the remaining objects could be frozen."""
    gc.collect()
    # Some tests define a second class with the name of the shared ``Account``, which one collection may not free.
    # No collection frees a module's own class, so those do not count.
    local = (getattr(cls, "entity_type", None) for cls in _living() if "<locals>" in cls.__qualname__)
    has_twin = any(declared is not None and declared.name == "account" for declared in local)
    may_freeze = not has_twin and _known.keys() >= set(map(id, _living()))
    if may_freeze:
        # No leftover class is frozen with the rest, and the next collection takes milliseconds again.
        gc.freeze()
    _known.clear()
    _known.update((id(cls), module_of(cls)) for cls in _living())
    if has_twin:
        _known[0] = ""  # matches no class, so that the next test collects again
    return may_freeze


def module_of(cls: type[Any]) -> str:
    """Return the module that defines an entity class, or the workflow function whose runs the class stores."""
    module = getattr(vars(cls).get("workflow"), "function", cls).__module__
    # The whole-system test's releases have no files of their own, so they count as part of the module that loads them.
    return re.sub(r"\.system\.release_\d+$", ".system.deployment", module)


@cache
def _files() -> dict[str, Path]:
    """Return the files of the tests, the examples and the benchmarks by the names of their modules."""
    files = [file for folder in _FOLDERS for file in (_PROJECT / folder).rglob("*.py")]
    return {".".join(file.relative_to(_PROJECT).with_suffix("").parts): file for file in files}


@cache
def _imported_by(module: str) -> set[str]:
    """Return the modules that ``module`` imports or names in a string, and its folder's ``conftest``."""
    text, package = _files()[module].read_text(), module.rpartition(".")[0]
    names = {f"{package}.conftest", *_DOTTED_NAME.findall(text)}
    for source, members in _IMPORT.findall(text):
        parent = (package + source).rstrip(".") if source.startswith(".") else source
        names |= {parent, *(f"{parent}.{member}" for member in re.findall(r"\w+", members))}
    return _files().keys() & {*names, *(name.rpartition(".")[0] for name in names)}


@cache
def _unused_modules(test_file: Path) -> set[str]:
    """Return the modules that ``test_file`` does not import, directly or through others."""
    unused = set(_files())
    pending = {module for module, file in _files().items() if file == test_file}
    while pending:
        unused -= pending
        pending = unused.intersection(name for module in pending for name in _imported_by(module))
    return {module for module in unused if not module.endswith(".__init__")}
