"""The audit: is all the money that was ever deposited still there?

Balances that are read one by one do not add up while money moves. ``balances`` reads up to 64 wallets at one instant,
which is an exact check of money that moves by transactions.

``Audit`` covers any number of wallets, and money that workflows are moving. It reads the journal up to the newest
position of every shard. There, every cent is in a wallet or in an unfinished transfer. It reads each record once, and
remembers sums, not wallets.

In one database those positions are a consistent cut. Partitions report theirs at different times, so a reading can have
an effect without its cause. The next reading has the cause, so money counts as missing only after that one.

``Store.read_log`` is internal, and may change in any release. The audit uses it to need no database of its own, and to
depend on as little as possible of what it checks. In your program, keep such sums in an ordered ``Projection``.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

import structlog
from msgspec import Struct
from msgspec.msgpack import Decoder

from actorkit import ActorSystem, CallError
from actorkit.errors import JournalError
from actorkit.journal.protocols import Recorded
from examples.wallet.domain import Deposited, Moved, Posted, Wallet, transfer

__all__ = ["Audit", "Sums", "balances"]

_PAGE: Final = 1_000
_PAUSE_S: Final = 1.0
_WALLET: Final = "wallet"
_BEGAN: Final = "Began"
_ENDED: Final = "Ended"
"""The stored names of the first and the last event of a workflow run."""
_log = structlog.get_logger("wallet")


async def balances(system: ActorSystem, wallets: Sequence[str]) -> dict[str, int]:
    """Return the balances that these wallets had at one instant, in cents."""
    accounts = await system.atomically(*(system.get(Wallet, id).account() for id in wallets))
    return {id: account.balance for id, account in zip(wallets, accounts, strict=True)}


class Sums(Struct, frozen=True):
    """All money, in cents."""

    deposited: int
    in_wallets: int
    in_transfers: int
    """What has left a wallet and not arrived, in transfers that go on."""

    @property
    def missing(self) -> int:
        """0, or there is a mistake; below 0, there is too much money."""
        return self.deposited - self.in_wallets - self.in_transfers


class _Money(Struct):
    """What the audit reads of events. It shares no code with the wallets, whose mistakes it is to find."""

    cents: int
    transfer: str = ""
    transaction: str = ""
    counterparty: str = ""


_decode: Final = Decoder(_Money).decode


class _Transfer(Struct):
    goes_on: bool = False
    cents: int = 0
    """On their way."""


class Audit:
    """Adds up the journal of one system."""

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._positions: dict[int, int] = {}
        self._deposited = 0
        self._in_wallets = 0
        self._transfers: dict[str, _Transfer] = {}
        """Those that go on, or have just ended."""
        self._changed: set[str] = set()
        """The transfers that have a record in the current reading."""
        self._halves: dict[tuple[str, frozenset[str]], int] = {}
        """The cents of transactions whose other entry has not been read, by transaction id and wallets."""
        self._turn = asyncio.Lock()

    async def run(self) -> None:
        """Looks once a second, for ever, and is loud when money is missing."""
        while True:
            try:
                if missing := (await self.sums()).missing:
                    _log.critical("wallet.money_missing", cents=missing)
            except (JournalError, CallError) as error:
                _log.warning("wallet.not_audited", why=str(error))
            await asyncio.sleep(_PAUSE_S)

    async def sums(self) -> Sums:
        """Return the money now. After a ``JournalError`` or a ``CallError``, the next call continues the work."""
        async with self._turn:
            await self._read_cut()
            if self._halves or any(each.cents and not each.goes_on for each in self._transfers.values()):
                await self._read_late_entries()
            in_transfers = sum(each.cents for each in self._transfers.values())
            return Sums(self._deposited, self._in_wallets, in_transfers)

    async def _read_late_entries(self) -> None:
        """Count the entries whose other half is lost, not late. The logs can have one half before the other."""
        halves = set(self._halves)
        # A wallet answers only after it has stored its part of every committed transaction.
        for id in sorted({id for _, wallets in halves for id in wallets}):
            await self._system.get(Wallet, id).account()
        await self._read_cut()
        self._in_wallets += sum(self._halves.pop(half, 0) for half in halves)

    async def _read_cut(self) -> None:
        """Advance through all logs at the same pace, so that few entries wait in memory for their other half."""
        logs = [(each.shard, self._positions.get(each.shard, 0), each.head) for each in await self._system.shards()]
        rounds = max(head - start for _, start, head in logs) // _PAGE + 1
        for done in range(1, rounds + 1):
            for shard, start, head in logs:
                await self._read(shard, start + (head - start) * done // rounds)
        # A transfer that ended in an earlier reading has moved all or nothing. Any cents left in it are missing.
        self._transfers = {id: each for id, each in self._transfers.items() if each.goes_on or id in self._changed}
        self._changed.clear()

    async def _read(self, shard: int, head: int) -> None:
        position = self._positions.get(shard, 0)
        while position < head:
            records = await self._system.store.read_log(shard, after=position, limit=min(_PAGE, head - position))
            for record in records:
                self._take(record)
            position = self._positions[shard] = records[-1].position

    def _take(self, record: Recorded) -> None:
        kind, _, id = record.stream.partition("/")
        if kind == transfer.name and record.type in (_BEGAN, _ENDED):
            self._transfer(id).goes_on = record.type == _BEGAN
        elif kind == _WALLET and record.type in (Deposited.event_name, Moved.event_name):
            event = _decode(record.payload)
            self._in_wallets += event.cents
            if record.type == Deposited.event_name:
                self._deposited += event.cents
            else:
                self._transfer(event.transfer).cents -= event.cents
        elif kind == _WALLET and record.type == Posted.event_name:
            event = _decode(record.payload)
            half = event.transaction, frozenset((id, event.counterparty))
            if cents := self._halves.pop(half, 0) + event.cents:
                self._halves[half] = cents

    def _transfer(self, id: str) -> _Transfer:
        self._changed.add(id)
        return self._transfers.setdefault(id, _Transfer())
