"""A typed facade for asyncpg, which has no annotations: its error classes in groups, and quoting for SQL."""

from __future__ import annotations

from typing import Any, Final, TypeAlias

import asyncpg as _asyncpg  # type: ignore[import-untyped]

asyncpg: Any = _asyncpg
Connection: TypeAlias = Any
"""An ``asyncpg.Connection``."""

MISTAKES: Final[tuple[type[Exception], ...]] = (
    asyncpg.ClientConfigurationError,
    asyncpg.InvalidCatalogNameError,
    asyncpg.InvalidAuthorizationSpecificationError,
    asyncpg.InsufficientPrivilegeError,
)
"""Errors that a retry cannot fix, because the URL, the role or its privileges must change."""
FAILURES: Final[tuple[type[Exception], ...]] = (
    OSError,
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
)
"""All errors that asyncpg raises. ``TimeoutError`` is an ``OSError``."""


def described(error: BaseException) -> str:
    """Return an error's message and class name, for use in another error's message."""
    return f"{str(error) or 'no answer in time'} ({type(error).__name__})"


def identifier(name: str) -> str:
    """Quote a name for SQL."""
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    """Quote a string for SQL, in a form that does not depend on ``standard_conforming_strings``."""
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"
