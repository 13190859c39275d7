"""Checks the names, keys and priorities that limits and pools take."""

from __future__ import annotations

from typing import Final

from actorkit.errors import ConfigurationError

_NAME_MAX_CHARS: Final = 100
_KEY_MAX_CHARS: Final = 256
_PRIORITY_MAX: Final = 1_000_000


def check_name(kind: str, name: object) -> None:
    """Raise ``ConfigurationError`` unless ``name`` can name a limit or a pool, which is the ``kind``."""
    if not isinstance(name, str) or not 1 <= len(name) <= _NAME_MAX_CHARS or not name.isprintable():
        raise ConfigurationError(
            f"The name of a {kind} must have 1 to {_NAME_MAX_CHARS} printable characters, not {name!r:.60}."
        )


def check_turn(owner: str, key: object, priority: object) -> None:
    """Raise ``TypeError`` or ``ValueError`` for an invalid key or priority. ``owner`` names the limit or the step."""
    if not isinstance(key, str):
        raise TypeError(f"A key of {owner} must be a str, not {type(key).__name__}. Convert it with str().")
    if not isinstance(priority, int):
        raise TypeError(f"A priority of {owner} must be an int, not {type(priority).__name__}.")
    if len(key) > _KEY_MAX_CHARS or key.encode(errors="replace").decode() != key:
        raise ValueError(f"A key of {owner} must be valid text of at most {_KEY_MAX_CHARS} characters. Use a hash.")
    if abs(priority) > _PRIORITY_MAX:
        raise ValueError(f"A priority of {owner} must be from -{_PRIORITY_MAX:,} to {_PRIORITY_MAX:,}.")
