"""The fields that a newer release has stored in the state of a ``StateActor``, and that this release does not know.

An event is never written again, so an old release may ignore its unknown fields. A state is written again by each
command, which would drop them. So unknown fields of the state itself are copied into each new record. Unknown fields of
a nested record cannot follow that record through a command. Their top-level field is copied while commands leave it as
it is, and a command that changes it fails.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

import msgspec

from actorkit.errors import DeclarationError

_split: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
_join: Final = msgspec.msgpack.Encoder().encode


class NewerFields(msgspec.Struct, frozen=True):
    """The top-level fields of a stored state that this release would not write back whole."""

    version: int
    """The schema version that the fields belong to. New records must have it too."""
    stored: dict[str, bytes]
    """The stored value of each such field."""
    understood: dict[str, bytes]
    """For those that the class has: the value as this release writes it, without the unknown parts."""

    def added_to(self, payload: bytes, where: str) -> bytes:
        """Return a new record with these fields put back. Raises ``DeclarationError`` if one of them has changed."""
        fields = _split(payload)
        for name, understood in self.understood.items():
            if name not in fields or bytes(fields[name]) != understood:
                raise DeclarationError(
                    f"A newer release has stored fields inside {where}.{name} that this release does not know, and "
                    "changing it here would lose them. Deploy the newer release on this node"
                )
        for name, stored in self.stored.items():
            fields[name] = msgspec.Raw(stored)
        return _join(fields)


def find_newer_fields(version: int, stored: bytes, rewritten: bytes, declared: frozenset[str]) -> NewerFields | None:
    """Compare a stored state with what this release would write for it. ``declared`` has the class's stored names."""
    if stored == rewritten:
        return None
    ours = _split(rewritten)
    newer = NewerFields(version, {}, {})
    for name, raw in _split(stored).items():
        if name not in ours:
            # A declared field is missing if the class omits defaults.
            if name not in declared:
                newer.stored[name] = bytes(raw)
        elif _has_more(bytes(raw), bytes(ours[name])):
            newer.stored[name] = bytes(raw)
            newer.understood[name] = bytes(ours[name])
    if not newer.stored:
        return None
    return newer


def _has_more(stored: bytes, rewritten: bytes) -> bool:
    """Return whether the stored value has a key or an element that the rewritten one lacks."""
    if stored == rewritten:
        return False
    try:
        return bool(_paths(stored) - _paths(rewritten))
    except (msgspec.MsgspecError, TypeError):
        # A dict with records as keys cannot be decoded without its type.
        return len(stored) > len(rewritten)


def _paths(data: bytes) -> Counter[tuple[Any, ...]]:
    """Count the values at each path of keys. All elements of an array share a path, because sets have no order."""
    counts: Counter[tuple[Any, ...]] = Counter()
    pending: list[tuple[tuple[Any, ...], Any]] = [((), msgspec.msgpack.decode(data))]
    while pending:
        path, value = pending.pop()
        counts[path] += 1
        if value.__class__ is dict:
            pending += [((*path, key), each) for key, each in value.items()]
        elif value.__class__ is list:
            pending += [((*path, ...), each) for each in value]
    return counts
