"""Parts: what a run says before it has ended.

A part is shown at once, and stored when the step that says it has ended. A step that is interrupted begins again, and
perhaps says something else: its parts then come from an earlier offset on, in place of those that came before. Pure.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec

from actorkit.persistence.untyped import restored, tagged

__all__ = ["Part", "Tail", "decode_part", "encode_part"]

_PART_MAX_BYTES: Final = 1 << 16
_STEP_MAX_BYTES: Final = 1 << 24

decode_part: Final = msgspec.msgpack.Decoder(ext_hook=restored).decode


class Part(NamedTuple):
    """Something that a run has said. It takes the place of all that came before from its offset on."""

    offset: int
    """The part's number within its run, from 0."""
    value: Any


def encode_part(value: object) -> bytes:
    """Raises ``TypeError`` for what has no form, or is too large."""
    data = msgspec.msgpack.encode(tagged(value, "a part"))
    if len(data) > _PART_MAX_BYTES:
        raise TypeError(f"a part has {len(data)} bytes, and at most {_PART_MAX_BYTES} are published at once: cut it")
    return data


class Tail:
    """The parts of one run that are not stored yet."""

    __slots__ = ("_begun", "_later", "_size", "_source", "changed", "first", "life", "parts")

    def __init__(self, first: int, life: str, changed: Callable[[], None]) -> None:
        self.first = first
        """The offset of the first of them."""
        self.life = life
        """Another one where some have been taken back."""
        self.parts: list[bytes] = []
        self.changed = changed
        self._source = ""
        """The step that publishes."""
        self._size = 0
        """The bytes that this step has published."""
        self._begun = 0
        """The index in ``parts`` of this step's first part."""
        self._later: list[bytes] = []
        """The parts that the body has published meanwhile."""

    def say(self, part: bytes) -> None:
        """Adds a part from the body."""
        (self._later if self._source else self.parts).append(part)
        self.changed()

    def publish(self, source: str, part: bytes) -> None:
        """Adds a part from a step. Raises ``RuntimeError`` while another step publishes: their parts would mix."""
        if not self._source:
            self._source, self._begun, self._size = source, len(self.parts), 0
        elif source != self._source:
            raise RuntimeError(f"{self._source} publishes already, and one step of a run does at a time")
        self._size += len(part)
        if self._size > _STEP_MAX_BYTES:
            raise RuntimeError(f"one step publishes at most {_STEP_MAX_BYTES} bytes: make several steps of it")
        self.parts.append(part)
        self.changed()

    def ended(self, source: str, *, again: bool) -> None:
        """Ends the parts of a step; ``again``: it begins anew, and they do not count."""
        if source != self._source:
            return
        if again:
            del self.parts[self._begun :]
            self.life += "'"
        self._source = ""
        self.parts += self._later
        self._later = []
        self.changed()

    @property
    def storable(self) -> int:
        """The number of parts that no running step can take back."""
        return self._begun if self._source else len(self.parts)

    def store(self) -> list[bytes]:
        """Gives all that can be stored."""
        count = self.storable
        stored, self.parts = self.parts[:count], self.parts[count:]
        self.first += count
        self._begun = 0
        return stored
