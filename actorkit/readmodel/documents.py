"""Documents: what one tenure of a shard publishes, and how others come to know it.

A document belongs to one tenure of a shard (its epoch), so it has exactly one writer for ever. That is what makes
pycrdt safe to use as a map: of concurrent writes of one key it would keep that of the higher client id, whatever the
stamps are; here there are none. (Shapiro et al., "Conflict-free Replicated Data Types", 2011; the documents are Yjs's.)

An update is everything that has changed since a clock, and is taken as a whole. So a copy always is what its writer had
at some moment, and can be passed on from wherever it is. On any doubt a copy is thrown away and pulled anew.

pycrdt keeps a trace of each value that was replaced, for ever. So a document is begun anew when these traces outnumber
its keys, under the next ``rotation``; who has anything of an earlier one is sent all of it.

The empty key is the position marker: up to where in the shard's log the document shows everything that its writer
publishes, and a digest of what that is, since another version of the program may publish something else.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from contextlib import contextmanager
from struct import Struct as Packing
from typing import Any, Final, NamedTuple

import msgspec
from pycrdt import Doc, Map, write_var_uint

from actorkit.errors import UpdateRefused

__all__ = ["NOTHING", "Copy", "Document", "Update", "Version"]

_ROOT: Final = "m"
_WRITER: Final = 1
"""The client of every document: a document has one writer, ever, so one number does for all."""
_READER: Final = 2
"""The client of copies, which never write. Fixed, because a random one would make runs of one seed differ."""
_MARKER: Final = ""
_MARKING: Final = Packing(">QQ")
_REPLACED_MIN: Final = 32
_REPLACED_PER_KEY: Final = 2


class Version(NamedTuple):
    """The version of a shard's document: the greater one is newer."""

    epoch: int
    rotation: int
    clock: int
    """The number of values that were written in this rotation."""


NOTHING: Final = Version(0, 0, 0)


class Update(msgspec.Struct, frozen=True, array_like=True):
    """The changes written into a document after one clock and up to another, as it travels."""

    shard: int
    epoch: int
    rotation: int
    first: int
    """The clock that it builds on: who has less than that cannot use it."""
    last: int
    data: bytes
    """The update in Yjs's format."""


class Copy:
    """A document that another node writes, as far as it is known here."""

    def __init__(self, shard: int, epoch: int, client: int = _READER) -> None:
        self.shard = shard
        self.epoch = epoch
        self.rotation: int = 0
        self.clock: int = 0
        self.position = 0
        """Up to where in the shard's log it shows everything of ``views``."""
        self.views = 0
        self._client = client
        self._latest: Update | None = None
        """The update that was asked for last: many peers ask for the same."""
        self._changes: dict[str, Any] = {}

    def _renew(self) -> None:
        self._doc: Doc[Any] = Doc(client_id=self._client)
        self._map: Map[Any] = self._doc.get(_ROOT, type=Map)

    @property
    def version(self) -> Version:
        """The version of a peer that is sent everything."""
        return Version(self.epoch, self.rotation, self.clock)

    def missing(self, known: Version) -> Update | None:
        """Returns what somebody needs who has this much; ``None``: nothing. Raises ``UpdateRefused`` where pycrdt
        fails."""
        if known >= self.version:
            return None
        first = known.clock if known[:2] == (self.epoch, self.rotation) else 0
        update = self._latest
        if update is None or (update.rotation, update.first, update.last) != (self.rotation, first, self.clock):
            with _refusing(self.shard):
                data = self._doc.get_update(_state(first))
            update = self._latest = Update(self.shard, self.epoch, self.rotation, first, self.clock, data)
        return update

    def apply(self, update: Update) -> dict[str, bytes]:
        """Takes an update that builds on what is known. Returns the values that it brings.

        Raises ``UpdateRefused`` where it is not what the writer has written: then nobody knows what this copy is now.
        """
        if update.rotation != self.rotation or not self.clock:
            self._renew()
            changes = self._changes = {}

            def note(event: Any) -> None:
                # It knows nothing of this copy, which so is freed at once when it is thrown away.
                changes.update(event.keys)

            self._map.observe(note)
        with _refusing(self.shard):
            self._doc.apply_update(update.data)
            if self._doc.get_state() != _state(update.last):
                raise UpdateRefused(f"an update of shard {self.shard}", "the update is incomplete")
            # pycrdt gives them in another order each time, and runs of one seed would differ.
            values = {key: bytes(self._changes[key]["newValue"]) for key in sorted(self._changes)}
        self._changes.clear()
        self.rotation, self.clock = update.rotation, update.last
        marker = values.pop(_MARKER, None)
        if marker is not None:
            self.position, self.views = _MARKING.unpack(marker)
        return values


class Document(Copy):
    """A document that is written here, and only here.

    What has changed is written when somebody is to be told: of each key the newest value, and nothing for nobody.
    """

    def __init__(self, shard: int, epoch: int, entries: Mapping[str, bytes], *, position: int, views: int = 0) -> None:
        """``entries``: the shard's stamped values by key, always current; of these views they show its log up to
        ``position``."""
        super().__init__(shard, epoch, _WRITER)
        self.position = position
        self.views = views
        self._entries = entries
        self._begin()

    def _begin(self) -> None:
        self._renew()
        self.rotation += 1
        self.clock = 0
        self._unwritten: dict[str, None] = {_MARKER: None, **dict.fromkeys(self._entries)}

    @property
    def version(self) -> Version:
        """The version of a peer that is sent everything, or an earlier one."""
        return Version(self.epoch, self.rotation, self.clock + len(self._unwritten))

    def changed(self, key: str) -> None:
        """Notes that the key has a newer value."""
        self._unwritten[key] = None

    def reached(self, position: int) -> None:
        """Notes that the entries show the shard's log up to here."""
        if position > self.position:
            self.position = position
            self._unwritten[_MARKER] = None

    def missing(self, known: Version) -> Update | None:
        """Returns the same as that of a copy, with all that has changed."""
        try:
            self._write()
            return super().missing(known)
        except UpdateRefused:
            # Nobody knows what is in it now; what should be there is known.
            self._begin()
            self._write()
            return super().missing(known)

    def _write(self) -> None:
        live = len(self._entries) + 1
        if self.clock + len(self._unwritten) - live > max(_REPLACED_MIN, _REPLACED_PER_KEY * live):
            self._begin()
        if not self._unwritten:
            return
        with _refusing(self.shard), self._doc.transaction():
            for key in self._unwritten:
                self._map[key] = self._entries[key] if key else _MARKING.pack(self.position, self.views)
        self.clock += len(self._unwritten)
        self._unwritten.clear()


def _state(clock: int) -> bytes:
    """The state vector of a document that has everything before this clock."""
    return b"\1" + write_var_uint(_WRITER) + write_var_uint(clock) if clock else b"\0"


@contextmanager
def _refusing(shard: int) -> Generator[None]:
    """Makes ``UpdateRefused`` of any failure within pycrdt, but not of a request to end that happens to be raised here.

    Panics of Rust are no ``Exception``. Their class cannot be imported: each extension module has one of its own.
    """
    try:
        yield
    except UpdateRefused:
        raise
    except BaseException as error:
        if isinstance(error, Exception) or any(kind.__name__ == "PanicException" for kind in type(error).__mro__):
            raise UpdateRefused(f"an update of shard {shard}", f"pycrdt failed: {error!r}") from error
        raise
