"""Adjusts what autodoc and Napoleon make of the library's signatures and docstrings."""

from __future__ import annotations

import builtins
import re

from docutils import nodes
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx

from actorkit._util.deprecation import DeprecatedConstant, RemovedAttribute

_COLON = "\ue000"
_SETTINGS = re.compile(r"(?<==)(\s*\w+Settings)\(")


def _hide_colons(app: Sphinx, what: str, name: str, obj: object, options: object, lines: list[str]) -> None:
    """Napoleon would take the words before a colon in an attribute's first line for its type."""
    if what in ("attribute", "data", "property") and lines:
        lines[0] = lines[0].replace(":", _COLON)


def _restore_colons(app: Sphinx, what: str, name: str, obj: object, options: object, lines: list[str]) -> None:
    lines[:] = [line.replace(_COLON, ":") for line in lines]


def _shorten_defaults(
    app: Sphinx, what: str, name: str, obj: object, options: object, signature: str | None, returns: str | None
) -> tuple[str, str | None] | None:
    """Shows a default as ``SystemSettings()`` or ``exit_process``, instead of its ``repr``."""
    if not signature:
        return None
    text, start = re.sub(r"<(?:function|class) '?([\w.]+)'?>", r"\1", signature), 0
    while found := _SETTINGS.search(text, start):
        start = end = found.end()
        depth = 1
        while depth:
            depth += {"(": 1, ")": -1}.get(text[end], 0)
            end += 1
        text = text[:start] + text[end - 1 :]
    return re.sub(r"=\s*<[^<>]*>", "= ...", text), returns


def _skip(app: Sphinx, what: str, name: str, obj: object, skip: bool, options: object) -> bool | None:
    """Leaves out deprecated members, and the tests of the store contract."""
    function = obj.fget if isinstance(obj, property) else getattr(obj, "__func__", obj)
    deprecated = hasattr(function, "__deprecated__") or isinstance(obj, DeprecatedConstant | RemovedAttribute)
    return True if deprecated or name.startswith("test_") else None


def _unlink_builtins(app: Sphinx, document: nodes.document) -> None:
    """Sphinx would link the annotation ``type`` to some attribute of that name."""
    for reference in list(document.findall(pending_xref)):
        if reference.get("refdomain") == "py" and hasattr(builtins, reference["reftarget"]):
            reference.replace_self(reference.children)


def connect(app: Sphinx) -> None:
    app.connect("autodoc-process-docstring", _hide_colons, priority=100)
    app.connect("autodoc-process-docstring", _restore_colons, priority=900)
    app.connect("autodoc-process-signature", _shorten_defaults)
    app.connect("autodoc-skip-member", _skip)
    app.connect("doctree-read", _unlink_builtins)
