"""Leases (a shell): acquires the shards that belong here, hands off those that belong elsewhere, and tells the others.

The placement says where each shard belongs, and follows the members that are up. A shard that was acquired is this
node's for as long as it is a member, which ``Cluster`` finds out once a second for all of them together.

Each request to the store has a time limit; a request that is not answered in time is given up and sent again. The store
may carry it out all the same, later. So after any failure it is looked for some time whether this node has shards by
the store's account of which it does not know; it gives them up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, TypeVar

import structlog

from actorkit._util.backoff import backoff_s
from actorkit.cluster.cluster import Cluster
from actorkit.errors import JournalCorrupt, JournalError, JournalFailed
from actorkit.journal.protocols import Acquired, Held, Store
from actorkit.journal.removal import last_records
from actorkit.persistence.records import stamp_of
from actorkit.persistence.stamps import Stamps
from actorkit.remoting.remoting import Remoting
from actorkit.sharding.handoff import Handoffs
from actorkit.sharding.messages import ShardGivenUp, ShardsOwned
from actorkit.sharding.placement import place
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

__all__ = ["Leases"]

T = TypeVar("T")

_log = structlog.get_logger("actorkit.sharding")
_BACKOFF_FIRST_S: Final = 0.05
_BACKOFF_MAX_S: Final = 1.0
_AT_ONCE: Final = 16
"""The number of acquired shards whose waiting calls are delivered before other work runs."""
_LOOK_S: Final = 0.005
"""The interval at which moving shards are looked at: rare waits for many things, not worth a signal from each."""
_DOUBTFUL_S: Final = 30.0
"""The time after a failure during which the request may still be carried out."""
_SAY_AGAIN_S: Final = 60.0
"""The interval at which it is said again that shards are waited for, while they are the same owners'."""


class Leases:
    """All shards, as one process has them. Implements ``ShardOwner``."""

    def __init__(
        self,
        store: Store,
        cluster: Cluster,
        remoting: Remoting,
        *,
        settings: ShardingSettings,
        acquired: Callable[[Shard, bool, int], None],
        lost: Callable[[Shard], None],
        quiet: Callable[[Shard], bool],
        fatal: Callable[[JournalFailed], None],
        stamps: Stamps,
        may_go: Callable[[Shard], bool] = lambda _: True,
    ) -> None:
        """Calls ``acquired(shard, unbroken, head)``, and ``lost(shard)`` for one that is lost or handed off. Nothing
        happens unless ``keep_acquiring`` and ``keep_handing_off`` run."""
        self._store = store
        self._cluster = cluster
        self._remoting = remoting
        self._settings = settings
        self._acquired = acquired
        self._lost = lost
        self._fatal = fatal
        self._stamps = stamps
        self._loop = asyncio.get_running_loop()
        self.shards = [Shard(number, cluster.valid, self._ask_store) for number in range(store.shards)]
        self._handoffs = Handoffs(self.shards, settings=settings, quiet=quiet, may_go=may_go)
        self._up: dict[str, str] = {}
        """The addresses of the members that the placement was made for, by name."""
        self._placed = asyncio.Event()
        self._may_acquire = asyncio.Event()
        self._is_releasing = False
        self._doubtful_until_s = float("-inf")
        """The loop's time until which the store may still carry out a request that it has not answered."""
        self._said_owners: set[str] = set()
        self._say_again_s = 0.0
        self.tenures: dict[int, int] = {}
        """Shards whose calls are taken here, each with its tenure, as the others were told."""
        self.handed_off = 0
        """Count of shards that were handed to others."""
        self.taken = 0
        """Count of shards that were acquired: handed over, or taken over from an owner that was lost."""
        remoting.register(ShardGivenUp, lambda peer, message: self._may_acquire.set())
        cluster.subscribe(self._place)

    @property
    def waits_for_shards(self) -> bool:
        """True if some shard should be owned here, and is not yet."""
        return any(shard.belongs_here and not shard.epoch for shard in self.shards)

    async def served(self) -> None:
        """Returns when every shard that should be owned here is."""
        while self.waits_for_shards:
            await asyncio.sleep(_LOOK_S)

    async def wait_until_handed_off(self) -> None:
        """Returns when no shard is owned here any more, or nobody is there to take any; at the latest after
        ``ShardingSettings.drain_timeout_s``, counted from the end of the steps' grace period. The node is leaving, so
        the placement gives it nothing."""
        until_s = self._loop.time() + self._settings.drain_timeout_s
        while self._is_releasing or any(shard.epoch for shard in self.shards):
            if self._handoffs.is_delayed:
                until_s = self._loop.time() + self._settings.drain_timeout_s
            if self._loop.time() >= until_s or not self._cluster.up:
                break
            await asyncio.sleep(_LOOK_S)
        # What others have sent to the shards that they took for ours is on its way back to them.
        await asyncio.sleep(2 * _LOOK_S)

    async def stop(self) -> None:
        """Gives all shards up, so that others need not wait for their leases to run out."""
        await self._release(self._lose([shard for shard in self.shards if shard.epoch]))

    # --------------------------------------------------------------------------------------------------- the members

    def _place(self) -> None:
        """Says where each shard belongs. While nobody can own any, they stay where they are."""
        up = {member.node.name: member.address for member in self._cluster.up}
        if up and up != self._up:
            self._up = up
            for shard, name in zip(self.shards, place(len(self.shards), up), strict=True):
                shard.belongs_here = up[name] == self._remoting.address
                shard.belongs_to = None if shard.belongs_here else up[name]
            self._placed.set()
            self._may_acquire.set()

    def confirmed(self) -> None:
        self._wake_waiters()
        self._may_acquire.set()

    def excluded(self) -> None:
        _log_lost(
            self._lose([shard for shard in self.shards if shard.epoch]), "this node was excluded from the cluster"
        )

    def connected(self, address: str) -> None:
        """Tells a node that is newly connected which shards are owned here."""
        if self.tenures:
            self._remoting.send(address, ShardsOwned(self.tenures))

    def _tell(self) -> None:
        """Tells the others what is served here now; whoever misses it reads it in the store."""
        tenures = {shard.number: tenure for shard in self.shards if (tenure := shard.served_tenure) is not None}
        if tenures != self.tenures:
            self.tenures = tenures
            self._cluster.serves(tenures)
            for address in sorted(peer.address for peer in self._remoting.peers):
                self.connected(address)

    def _ask_store(self) -> None:
        if self._cluster.valid():
            self._may_acquire.set()
        else:
            self._cluster.look()

    def _wake_waiters(self) -> None:
        for shard in self.shards:
            for then in shard.take_waiters():
                try:
                    then()
                except Exception as error:  # noqa: BLE001 - a defect there must not strand the others
                    _log.critical("leases.waiter_crashed", shard=shard.number, exc_info=error)

    # ----------------------------------------------------------------------------------------------------- acquiring

    async def keep_acquiring(self) -> None:
        """Asks the store for the wanted shards whenever one may be free, for ever."""
        failures = 0
        while True:
            wants_any = any(shard.wanted for shard in self.shards)
            with suppress(TimeoutError):
                async with asyncio.timeout(self._settings.acquire_retry_s if wants_any else None):
                    await self._may_acquire.wait()
            self._may_acquire.clear()
            owner = self._cluster.owner
            if owner and self._loop.time() < self._doubtful_until_s:
                await self._release_unknown(owner)
            numbers = [shard.number for shard in self.shards if shard.wanted]
            if not owner or not numbers:
                continue
            answers = await self._request(self._acquire(numbers, owner), "leases.not_acquired")
            if answers is None:
                failures += 1
                await asyncio.sleep(backoff_s(failures, _BACKOFF_FIRST_S, _BACKOFF_MAX_S))
                self._may_acquire.set()
            else:
                failures = 0
                await self._take(answers, owner)

    async def _acquire(self, numbers: Sequence[int], owner: str) -> list[Acquired | Held]:
        """Acquires shards, and reads the stamps of their last records so that new records get greater ones."""
        answers = await self._store.acquire(numbers, owner=owner)
        heads = {each.shard: each.head for each in answers if isinstance(each, Acquired)}
        # A damaged record must not keep the shards from being served.
        with suppress(JournalCorrupt):
            for record in await last_records(self._store, heads):
                self._stamps.observe(stamp_of(record.metadata) or record.time_us)
        return answers

    async def _take(self, answers: Sequence[Acquired | Held], owner: str) -> None:
        unwanted: dict[int, int] = {}
        held = [self.shards[answer.shard] for answer in answers if isinstance(answer, Held)]
        if owner == self._cluster.owner and (lost := [shard for shard in held if shard.epoch]):
            _log_lost(self._lose(lost), "another node has acquired them")
        for count, answer in enumerate(answers, 1):
            if owner != self._cluster.owner:
                # What was given was given to a life of this node that has ended.
                return
            if isinstance(answer, Held):
                continue
            shard = self.shards[answer.shard]
            if shard.wanted:
                unbroken = shard.acquired(answer.epoch)
                self.taken += not unbroken
                self._acquired(shard, unbroken, answer.head)
                if count % _AT_ONCE == 0:
                    await asyncio.sleep(0)
            else:
                unwanted[answer.shard] = answer.epoch
        self._tell()
        self._wake_waiters()
        self._say_who_is_waited_for([answer.owner for answer in answers if isinstance(answer, Held)])
        await self._release(unwanted)

    def _say_who_is_waited_for(self, of_shards: list[str]) -> None:
        """Logs the owners that are waited for: when there is a new one, and now and then while the wait lasts."""
        owners, now_s = set(of_shards), self._loop.time()
        if not owners <= self._said_owners or (owners and now_s >= self._say_again_s):
            self._say_again_s = now_s + _SAY_AGAIN_S
            hint = "These nodes will hand off the shards, or their leases will expire."
            _log.info("leases.waiting", owners=sorted(owners), shards=len(of_shards), hint=hint)
        self._said_owners = owners

    # ----------------------------------------------------------------------------------------------------- giving up

    async def keep_handing_off(self) -> None:
        """Releases the shards that ``Handoffs`` names, all of one look in one request, for ever."""
        while True:
            self._placed.clear()
            drained = self._handoffs.look(self._loop.time())
            self._tell()
            if drained:
                self._is_releasing = True
                await self._release(self._lose(drained))
                self._is_releasing = False
                self.handed_off += len(drained)
                self._handoffs.released(self._loop.time(), drained)
                for shard in drained:
                    if shard.belongs_to is not None:
                        self._remoting.send(shard.belongs_to, ShardGivenUp(shard.number))
            else:
                is_busy = self._handoffs.moving or self._handoffs.is_delayed
                await (asyncio.sleep(_LOOK_S) if is_busy else self._placed.wait())

    def _lose(self, shards: Sequence[Shard]) -> dict[int, int]:
        """Ends the tenures of these shards, and returns the epochs that they had."""
        epochs = {shard.number: shard.epoch for shard in shards}
        for shard in shards:
            shard.lost()
            self._lost(shard)
        self._tell()
        self._wake_waiters()
        self._may_acquire.set()
        return epochs

    async def _release(self, epochs: dict[int, int]) -> None:
        if epochs and (owner := self._cluster.owner):
            await self._request(self._store.release(epochs, owner=owner), "leases.not_released")

    async def _release_unknown(self, owner: str) -> None:
        """Gives up what this node has only by the store's account."""
        statuses = await self._request(self._store.status(), "leases.not_compared") or ()
        others = {shard.number for shard in self.shards if not shard.epoch and not shard.wanted}
        await self._release({its.shard: its.epoch for its in statuses if its.owner == owner and its.shard in others})

    async def _request(self, request: Awaitable[T], failed: str) -> T | None:
        """Awaits a request to the store, for a limited time. Logs a failure under that name, and returns ``None``."""
        within_s = self._settings.acquire_timeout_s
        try:
            async with asyncio.timeout(within_s):
                return await request
        except (JournalError, TimeoutError) as error:
            _log.warning(failed, why=str(error) or f"the store has not answered within {within_s:g} s")
            self._doubtful_until_s = self._loop.time() + _DOUBTFUL_S
            if isinstance(error, JournalFailed):
                self._fatal(error)
            return None


def _log_lost(epochs: dict[int, int], why: str) -> None:
    """Logs one line for shards that were lost together."""
    if epochs:
        first = min(epochs)
        _log.warning("leases.lost", shards=len(epochs), shard=first, epoch=epochs[first], why=why)
