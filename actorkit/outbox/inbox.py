"""Inbox (a shell): takes in the commands that other programs have inserted in transactions of their own.

The node that serves an entity's shard makes a message of each, in the transaction in which it leaves the inbox. From
then on it is one like any other (see ``relay``). Each node reads all that was posted, since only we can say to which
shard an entity belongs, and leaves what is for others. It is told when there is something, which may fail, and looks in
any case: soon again while there is much, else once in a while.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Final

import msgspec
import structlog

from actorkit._util.clock import Clock
from actorkit.errors import JournalError, Rejected
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import InboxStore, Posted, Taken
from actorkit.outbox.relay import Relay
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.messages import posted_call
from actorkit.persistence.records import StoredCall, encode_rejection, encode_stored_call
from actorkit.serialization.encoding import UNDECODABLE
from actorkit.sharding.region import Region
from actorkit.sharding.settings import ShardingSettings

__all__ = ["Inbox", "message_of"]

_log = structlog.get_logger("actorkit.sharding")

_PAGE: Final = 500
_SOON_S: Final = 0.02


class Inbox:
    """Takes in what was posted for the shards that are served here."""

    def __init__(
        self, region: Region, store: InboxStore, relay: Relay, *, clock: Clock, settings: ShardingSettings
    ) -> None:
        self._region = region
        self._store = store
        self._courier = relay
        self._clock = clock
        self._poll_s = settings.inbox_poll_s
        self._told = asyncio.Event()

    def start(self) -> None:
        """Starts taking in what is posted, until the region stops."""
        self._store.watch_inbox(self.look)
        self._region.begin_task(self._keep_reading(), "actorkit.inbox")

    def look(self) -> None:
        """Looks for posted commands: at once, or again after the look that is under way."""
        self._told.set()

    async def _keep_reading(self) -> None:
        wait_s = 0.0
        while not self._region.is_stopping:
            wait_s = _SOON_S if self._told.is_set() else min(max(2 * wait_s, _SOON_S), self._poll_s)
            self._told.clear()
            try:
                after, last = 0, await self._store.last_posted()
                while after < last and (page := await self._store.read_inbox(after=after, limit=_PAGE)):
                    after = page[-1].number
                    if await self._take(page):
                        wait_s = _SOON_S
            except JournalError as error:
                _log.warning("inbox.not_read", why=str(error))
                wait_s = self._poll_s
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._told.wait()

    async def _take(self, page: list[Posted]) -> bool:
        placed = ((posted, self._region.shard_of(f"{posted.type}/{posted.id}")) for posted in page)
        taken = [message_of(posted, shard.number, self._region.known) for posted, shard in placed if shard.direct]
        if taken:
            await self._store.take_in(taken, time_us=self._clock.wall_us())
            for number in {each.shard for each in taken}:
                self._courier.owes(number)
        return bool(taken)


def message_of(posted: Posted, shard: int, find_type: Callable[[str], EntityType]) -> Taken:
    """The message that a posted command becomes, or its refusal where this program has nothing that it fits."""
    stream = f"{posted.type}/{posted.id}"
    try:
        if posted.fault:
            raise ValueError(posted.fault)
        PersistenceId.checked(posted.type, posted.id)
        handler, args = posted_call(find_type(posted.type), posted.command, posted.arguments)
        signature = handler.signature
        call = StoredCall(stream, posted.command, signature.encode(args), digest=signature.digest(args))
    except Exception as error:  # noqa: BLE001 - classes of the user's check their values, and may raise anything
        call = StoredCall(stream, posted.command, _as_given(posted.arguments))
        refusal = encode_rejection(b"", Rejected(str(error) or repr(error)))
        return Taken(posted.number, shard, stream, encode_stored_call(call), refusal)
    return Taken(posted.number, shard, stream, encode_stored_call(call), None)


def _as_given(arguments: str) -> bytes:
    """Arguments that fit nothing, to be looked at, and to be tried again with another release."""
    try:
        return msgspec.msgpack.encode(msgspec.json.Decoder(float_hook=_exactly).decode(arguments))
    except (*UNDECODABLE, ArithmeticError):
        return msgspec.msgpack.encode({"arguments": arguments})


def _exactly(number: str) -> float | str:
    """A number as a float, or as text if a float would lose digits, which a ``Decimal`` parameter needs."""
    return float(number) if Decimal(repr(float(number))) == Decimal(number) else number
