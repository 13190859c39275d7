"""Recognizes the text that env files, templates and secret stores leave in a setting."""

from __future__ import annotations

import os
import re
from typing import Final

_EDGES: Final = re.compile(r"\A[\s\ufeff\u200b]+|[\s\ufeff\u200b]+\Z")
_PLACEHOLDER: Final = re.compile(r"\$\{[^{}]+\}|\$\(\w+\)|\{\{[^{}]+\}\}|(?<![A-Za-z0-9])\$[A-Z][A-Z0-9_]+\b")
_REST_OF_LINE: Final = re.compile(r"""\s#|["']\Z|\\[nr]\Z""")
_NUMBERED_FILE: Final = re.compile(r"[^.#]* #\w[^.#]*\.\w+")
"""A name such as ``report #1.db``. A comment would follow the extension."""


def tidied(text: str) -> str:
    """Remove the white space and the quotes around a value. ``docker run --env-file`` keeps both."""
    text = _EDGES.sub("", text)
    if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'":
        text = _EDGES.sub("", text[1:-1])
    return text


def as_meant(text: str) -> str:
    """Return the value ``tidied``, unless it is the name of a file as it stands."""
    tidy = tidied(text)
    if tidy != text and os.path.lexists(text):
        return text
    return tidy


def variable(name: str) -> str | None:
    """Return the value of an environment variable without stray spaces and quotes, or ``None`` if it is unset."""
    if name not in os.environ:
        return None
    return as_meant(os.environ[name])


def has_placeholder(text: str) -> bool:
    """Return whether the text has a ``${NAME}``, ``$(NAME)``, ``$NAME`` or ``{{ name }}``."""
    return _PLACEHOLDER.search(text) is not None


def stray_text_in(name: str) -> str | None:
    """Describe the part of a name that is hardly meant as a part of it, without quoting the name."""
    if has_placeholder(name):
        return "a placeholder such as ${NAME}, which actorkit does not expand"
    if _REST_OF_LINE.search(name) and not _NUMBERED_FILE.fullmatch(name):
        return "a comment, a quote or an escaped line break at its end"
    return None
