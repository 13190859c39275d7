"""Parts: the output that a run streams before it has ended, in channels. Pure.

A part is shown at once, and stored when the step that published it has ended. An interrupted step starts again and may
publish something else. Its parts then come from an earlier offset on, and replace those that came before. That is why
only one step at a time publishes in a channel, and why each channel has its own offsets.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from actorkit.persistence.untyped import restored, tagged

__all__ = [
    "ChannelBusy",
    "ChannelParts",
    "Channels",
    "Cursor",
    "Part",
    "Tail",
    "TooManyParts",
    "checked_channel",
    "decode_part",
    "encode_part",
]

_PART_MAX_BYTES: Final = 1 << 16
_STEP_MAX_BYTES: Final = 1 << 24
_CHANNELS_MAX: Final = 256
_CHANNEL_MAX_CHARS: Final = 128

decode_part: Final = msgspec.msgpack.Decoder(ext_hook=restored).decode


class Part(NamedTuple):
    """A chunk of a run's streamed output. It replaces all earlier parts of its channel from its offset on."""

    offset: int
    """The part's number within its channel, from 0."""
    value: Any
    """The published value."""


class ChannelParts(msgspec.Struct, frozen=True):
    """The parts of one channel that are ready to be stored."""

    channel: str
    parts: tuple[bytes, ...]
    said: int
    """The number of these parts that the workflow function itself has published."""


class ChannelBusy(RuntimeError):
    """Another step of the run is publishing in the channel."""


class TooManyParts(RuntimeError):
    """A step has exceeded a limit on its parts or channels."""


def encode_part(value: object) -> bytes:
    """Raises ``TypeError`` for a value that cannot be encoded, or is too large."""
    data = msgspec.msgpack.encode(tagged(value, "a part"))
    if len(data) > _PART_MAX_BYTES:
        raise TypeError(f"A part has {len(data)} bytes, and the limit is {_PART_MAX_BYTES}. Split it.")
    return data


def checked_channel(channel: object) -> str:
    """Returns the name of a channel. Raises ``ValueError`` if it is not a valid one."""
    if not isinstance(channel, str) or len(channel) > _CHANNEL_MAX_CHARS or not channel.isprintable():
        raise ValueError(
            f"{repr(channel)[:200]} cannot name a channel. Use at most {_CHANNEL_MAX_CHARS} printable characters."
        )
    return channel


class Tail:
    """The parts of one channel that are not stored yet."""

    __slots__ = ("_begun", "_changed", "_later", "_replayed", "_said", "_size", "_source", "first", "life", "parts")

    def __init__(self, first: int, said: int, life: str, changed: Callable[[], None]) -> None:
        """``first`` parts are stored. The current workflow function has published ``said`` of them."""
        self.first = first
        """The offset of the first of them."""
        self.life = life
        """Changes whenever parts are taken back."""
        self.parts: list[bytes] = []
        self._changed = changed
        self._replayed = said
        """The number of stored parts that the function will publish again during its replay."""
        self._said = 0
        """The number of the function's parts in ``parts`` and ``_later``."""
        self._source = ""
        """The step that publishes."""
        self._size = 0
        """The bytes that this step has published."""
        self._begun = 0
        """The index in ``parts`` of this step's first part."""
        self._later: list[bytes] = []
        """The parts that the function has published meanwhile."""

    def say(self, part: bytes) -> None:
        """Adds a part from the workflow function."""
        if self._replayed:
            self._replayed -= 1
            return
        self._said += 1
        (self._later if self._source else self.parts).append(part)
        self._changed()

    def publish(self, source: str, part: bytes) -> None:
        """Adds a part from a step. Raises ``ChannelBusy`` while another step publishes: their parts would mix."""
        if not self._source:
            self._source, self._begun, self._size = source, len(self.parts), 0
        elif source != self._source:
            raise ChannelBusy(
                f"{self._source} is already publishing in this channel. Give steps that publish at the same time "
                "their own channels, as in publish(part, channel=...)."
            )
        self._size += len(part)
        if self._size > _STEP_MAX_BYTES:
            raise TooManyParts(f"one step publishes at most {_STEP_MAX_BYTES} bytes in a channel: split the step")
        self.parts.append(part)
        self._changed()

    def take_back(self, source: str, keep: int) -> None:
        """Drops all but the first ``keep`` parts of a running step."""
        if source == self._source and len(self.parts) > self._begun + keep:
            self._size -= sum(map(len, self.parts[self._begun + keep :]))
            del self.parts[self._begun + keep :]
            self.life += "'"
            self._changed()

    def ended(self, source: str, *, again: bool) -> None:
        """Ends the parts of a step; ``again``: it starts again, and they do not count."""
        if source != self._source:
            return
        if again:
            self.take_back(source, 0)
        self._source = ""
        self.parts += self._later
        self._later = []
        self._changed()

    @property
    def storable(self) -> int:
        """The number of parts that no running step can take back."""
        return self._begun if self._source else len(self.parts)

    def store(self) -> tuple[tuple[bytes, ...], int]:
        """Removes and returns the parts that can be stored, with the number of them that came from the function."""
        count, said = self.storable, self._said - len(self._later)
        stored, self.parts = self.parts[:count], self.parts[count:]
        self.first += count
        self._begun, self._said = 0, len(self._later)
        return tuple(stored), said


class Channels:
    """The tails of one run in memory. A channel gets its tail with its first part."""

    __slots__ = ("_life", "changed", "stored", "tails")

    def __init__(self, life: str, changed: Callable[[str | None], None]) -> None:
        self._life = life
        self.changed = changed
        """Wakes the listeners of one channel, or of all."""
        self.stored: Mapping[str, tuple[int, int]] = {}
        """``first`` and ``said`` of each channel, as of the beginning of the drive."""
        self.tails: dict[str, Tail] = {}

    def tail(self, channel: str) -> Tail:
        """Returns the tail to publish in. Raises ``TooManyParts`` if the run has too many channels."""
        tail = self.tails.get(channel)
        if tail is None:
            if channel and len({*self.stored, *self.tails, channel} - {""}) > _CHANNELS_MAX:
                raise TooManyParts(f"a run has at most {_CHANNELS_MAX} named channels, so {channel!r} cannot be added")
            first, said = self.stored.get(channel, (0, 0))
            tail = self.tails[channel] = Tail(first, said, self._life, partial(self.changed, channel))
        return tail

    def say(self, part: bytes, channel: str) -> None:
        """Adds a part from the workflow function."""
        self.tail(channel).say(part)

    def take_back(self, source: str) -> None:
        """Drops the parts of a running step in all channels."""
        for tail in self.tails.values():
            tail.take_back(source, 0)

    def ended(self, source: str, *, again: bool) -> None:
        """Ends the parts of a step in all channels."""
        for tail in self.tails.values():
            tail.ended(source, again=again)

    @property
    def storable(self) -> bool:
        return bool(self.tails) and any(tail.storable for tail in self.tails.values())

    def store(self) -> tuple[ChannelParts, ...]:
        """Removes and returns all parts that can be stored."""
        return tuple([ChannelParts(name, *tail.store()) for name, tail in self.tails.items() if tail.storable])


class Cursor:
    """The position of one listener in a channel.

    Parts that were not stored when the listener got them may have been replaced since. So after a retry or a fail-over
    they are read again, and delivered again only if they differ.
    """

    __slots__ = ("_unconfirmed", "confirmed", "offset")

    def __init__(self, offset: int) -> None:
        self.offset = offset
        """The offset to read next."""
        self.confirmed = offset
        """The delivered parts before this offset are final."""
        self._unconfirmed: list[bytes] = []
        """The delivered parts from ``confirmed`` on."""

    def advance(self, first: int, parts: Sequence[bytes], stored: int) -> tuple[int, Sequence[bytes]]:
        """Takes parts from offset ``first`` on, and the number of stored parts. Returns those to deliver, likewise."""
        # A later offset than was asked for means that retention has removed the parts before it.
        if first < self.confirmed or first > self.confirmed + len(self._unconfirmed):
            self.confirmed, self._unconfirmed = first, []
        held, start, end = self._unconfirmed, first - self.confirmed, first + len(parts)
        delivered = self.confirmed + len(held)
        known = held[start : start + len(parts)]
        if list(parts[: len(known)]) == known and (end >= delivered or end < stored):
            first, parts = delivered, parts[len(known) :]
        else:
            del held[start:]
        held += parts
        self.offset = end
        if (final := min(stored, end) - self.confirmed) > 0:
            del held[:final]
            self.confirmed += final
        return first, parts
