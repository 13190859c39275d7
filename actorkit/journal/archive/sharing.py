"""Finds out whether another journal uses the same archive, such as a test system that was restored from a backup.

Such a journal may need records that this one has removed, so nothing may be deleted. Each journal that archives leaves
a mark in the archive, named after its place and its instance. A mark of another place counts until an operator deletes
it. Another instance in the same place is either this journal before a restore or fail-over, or a clone on another
machine. Only the clone goes on renewing its mark.
"""

from __future__ import annotations

import re
from contextlib import suppress
from hashlib import sha256
from typing import Final, NamedTuple

from actorkit.errors import JournalUnavailable
from actorkit.journal.archive.files import ArchiveFiles, SegmentMissing

__all__ = ["SILENCE_S", "Mark", "Sharing"]

SILENCE_S: Final = 30 * 86_400
"""Another instance in the same place has ended if it has not renewed its mark for this long."""

_FOLDER: Final = "notes/journals"
_TIMES: Final = re.compile(rb"([0-9a-f]+) ([0-9a-f]+)")


class Sharing(NamedTuple):
    """What the other marks in an archive say."""

    others: list[str]
    """The marks of other journals."""
    is_unsure: bool
    """True if an instance has fallen silent too recently to know that it has ended."""


class Mark:
    """One journal's mark. The file holds the times at which it was first and last written."""

    def __init__(self, files: ArchiveFiles, place: str, instance: str, now_s: int) -> None:
        self._files = files
        self._now_s = self._first_s = now_s
        readable = re.sub(r"[^\w-]+", "_", place, flags=re.ASCII)[-80:]
        self._place = f"{_FOLDER}/{readable}-{_digest(place)}."
        self._name = self._place + _digest(instance)

    async def renew(self) -> Sharing:
        """Writes the mark, keeping its first time, and reads the other marks. Deletes those of ended instances."""
        # Without the permission to list, S3 reports a missing file as denied. The mark is written all the same.
        with suppress(SegmentMissing, JournalUnavailable):
            self._first_s = min(self._now_s, (await self._times(self._name))[0])
        await self._files.write(self._name, b"%x %x" % (self._first_s, self._now_s))
        names = await self._files.names(_FOLDER)
        if self._name not in names:
            raise JournalUnavailable(f"The listing of {self._files.location} lacks a file that was just written.")
        others, is_unsure = list[str](), False
        for name in names:
            if name == self._name or name.endswith(".part"):
                continue
            if not name.startswith(self._place):
                others.append(name)
            elif (last_s := (await self._times(name))[1]) <= self._now_s - SILENCE_S:
                await self._files.delete(name)
            elif last_s > self._first_s:
                others.append(name)
            else:
                is_unsure = True
        return Sharing(others, is_unsure)

    async def _times(self, name: str) -> tuple[int, int]:
        times = _TIMES.fullmatch(await self._files.read(name, 0, 64))
        return (int(times[1], 16), int(times[2], 16)) if times else (self._now_s, self._now_s + 1)


def _digest(text: str) -> str:
    return sha256(text.encode(errors="surrogatepass")).hexdigest()[:12]
