"""asyncpg, which has no type annotations, and the classes of its errors."""

from __future__ import annotations

from typing import Any, Final, TypeAlias

import asyncpg as _asyncpg  # type: ignore[import-untyped]

__all__ = ["FAILURES", "MISTAKES", "Connection", "asyncpg", "described", "identifier", "literal"]

asyncpg: Any = _asyncpg
Connection: TypeAlias = Any
"""An ``asyncpg.Connection``."""

MISTAKES: Final[tuple[type[Exception], ...]] = (
    asyncpg.ClientConfigurationError,
    asyncpg.InvalidCatalogNameError,
    asyncpg.InvalidAuthorizationSpecificationError,
    asyncpg.InsufficientPrivilegeError,
)
"""Errors that last until somebody changes the configuration."""
FAILURES: Final[tuple[type[Exception], ...]] = (
    OSError,
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
)
"""All errors that asyncpg raises. ``TimeoutError`` is an ``OSError``."""


def described(error: BaseException) -> str:
    """The text and the class of an error."""
    return f"{str(error) or 'no answer in time'} ({type(error).__name__})"


def identifier(name: str) -> str:
    """Quotes a name for SQL."""
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    """Quotes a text for SQL, whatever ``standard_conforming_strings`` is."""
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"
