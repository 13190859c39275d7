"""Imports the lazily imported modules in which a program may declare something for actorkit.

A node must know every entity, workflow, upcaster and rejection before it reads the journal or gets a call. Other
modules stay lazy, because a program may rely on that: they may be slow to import, or need a package that is missing.
"""

import ast
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import decode_source
from itertools import chain
from pathlib import Path
from types import FunctionType
from typing import Any, Final

from actorkit.errors import Rejected
from actorkit.persistence.user_code.deferred import complete_declarations
from actorkit.persistence.user_code.sources import HOMES, globals_of, is_own, top_of, variable
from actorkit.persistence.user_code.statements import Outline
from actorkit.persistence.user_code.used_code import absolute_name

_examined: Final[set[str]] = set()
_USED_ONLY: Final = ("ActorSystem", "Client", "errors", "http", "projection")
"""Importing these parts of actorkit declares nothing that a node must know. A rejection shows by its base class."""


def load_program(*homes: str) -> None:
    """Import those modules, and complete all declarations. ``homes`` are further modules of the user's."""
    main = globals_of(sys.modules.get("__main__"))
    own = {*HOMES, *homes, getattr(main.get("__spec__"), "name", "__main__")}
    own = {top_of(each) for each in own} - {"actorkit"} or {"__main__"}
    while names := sorted(sys.lazy_modules - _examined):
        for name in _declaring(names, own, main.get("__file__")):
            # The program gets the same error if it uses the module.
            with suppress(Exception, SystemExit):
                import_module(name)
    complete_declarations()


def _declaring(names: Iterable[str], homes: set[str], script: object) -> Iterator[str]:
    """Yield the user's modules that use actorkit, among these modules and those that they import in turn."""
    pending = list(names)
    others: list[tuple[str, Outline, dict[str, Any]]] = []
    for name in pending:
        if name in _examined:
            continue
        _examined.add(name)
        if name in sys.modules or not any(is_own(name, home) for home in homes):
            continue
        pending.append(name.rpartition(".")[0] or name)
        spec = _spec_of(name)
        # Under its own name, the running script would run a second time.
        if spec is None or spec.origin in (None, script):
            continue
        try:
            outline = Outline(decode_source(Path(str(spec.origin)).read_bytes()))
        except OSError, SyntaxError, ValueError:
            yield name
            continue
        namespace = {"__package__": spec.parent}
        imported = [".".join([absolute_name(module, namespace), *steps]) for module, steps in outline.imports]
        if any(map(_may_declare, imported)):
            yield name
        else:
            pending += imported
            others.append((name, outline, namespace))
    # By now, the modules with their base classes and decorators have been imported.
    yield from (name for name, outline, namespace in reversed(others) if _declares(outline, namespace))


def _may_declare(name: str) -> bool:
    top, _, rest = name.partition(".")
    return top == "actorkit" and top_of(rest) not in _USED_ONLY


def _spec_of(name: str) -> ModuleSpec | None:
    """Like ``importlib.util.find_spec``, which would import the module's package. A missing module has no origin."""
    package = name.rpartition(".")[0]
    path = None
    if package:
        path = globals_of(sys.modules.get(package)).get("__path__")
        if package not in sys.modules:
            path = getattr(_spec_of(package), "submodule_search_locations", None)
        if path is None:
            return None
    for finder in sys.meta_path:
        with suppress(ImportError, LookupError, AttributeError, ValueError):
            if (spec := finder.find_spec(name, path)) is not None:
                return spec
    # Python finds a namespace package only once its parent has been imported.
    folders = [Path(each, name.rpartition(".")[2]) for each in path or ()]
    spec = ModuleSpec(name, None)
    spec.submodule_search_locations = [str(each) for each in folders if each.is_dir()] or None
    return spec


def _declares(outline: Outline, namespace: dict[str, Any]) -> bool:
    """Return whether a base class or a decorator is actorkit's, or derived from it, but comes from another module."""
    heads: list[ast.AST] = []
    for node in outline.tree.body:
        heads += [*getattr(node, "bases", ()), *getattr(node, "decorator_list", ())]
    names = {node.id for head in heads for node in ast.walk(head) if isinstance(node, ast.Name)}
    for module, name in chain.from_iterable(outline.imported.get(each, ()) for each in names):
        value = variable(globals_of(sys.modules.get(absolute_name(module, namespace))), name, loads=False)
        origins: Any = ()
        if issubclass(type(value), type):
            origins = value.__mro__
        elif type(value) is FunctionType:
            origins = (value,)
        if any(each is Rejected or _may_declare(str(each.__module__)) for each in origins):
            return True
    return False
