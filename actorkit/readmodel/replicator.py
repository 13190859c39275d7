"""Replicates published values between this node and all others.

``AntiEntropy`` has the protocol logic. This module feeds it timers, messages and membership changes, and carries out
its effects.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Protocol

import structlog

from actorkit._util.clock import Clock, Randomness
from actorkit.errors import JournalError, JournalFailed, WireError
from actorkit.journal.partitioned.bulkheads import home_of, own_generation
from actorkit.journal.partitioned.groups import partition_count
from actorkit.journal.protocols import ShardStatus, Store
from actorkit.readmodel.anti_entropy import AntiEntropy, Changed, Effect, Send
from actorkit.readmodel.catalog import Catalog
from actorkit.readmodel.catching_up import start_task
from actorkit.readmodel.messages import Digest, DigestRequest, Updates, Want
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.readmodel.tables import ReadModelCounters
from actorkit.remoting.events import Peer
from actorkit.remoting.remoting import Remoting

__all__ = ["OwnedShards", "Replicator"]


_log = structlog.get_logger("actorkit.readmodel")
_PEERS_AT_ONCE: Final = 10
_AGE_KEPT_S: Final = 0.01
_LOG_INTERVAL_S: Final = 60.0


class OwnedShards(Protocol):
    """The facts about this node's shards that replication needs."""

    def owned_since(self, shard: int) -> int:
        """Return the epoch at which this node acquired the shard.

        Return 0 if this node has no valid lease on the shard, or if an entity is reconciling a commit in doubt.
        """
        ...

    def idle(self, shard: int) -> bool:
        """Return whether no entity of the shard has work in progress. If so, the local views are up to date."""
        ...


class Replicator:
    """Replicates the views between this node and its peers, and records how much of each shard's log they reflect."""

    def __init__(
        self,
        remoting: Remoting,
        ownership: OwnedShards,
        *,
        store: Store,
        clock: Clock,
        randomness: Randomness,
        settings: ReadModelSettings,
        counters: ReadModelCounters,
        views: int,
        in_doubt: Callable[[int], bool],
        reloading: Callable[[int, Iterable[str]], None],
        reloaded: Callable[[Iterable[str]], None],
        changed: Callable[[Mapping[str, bytes]], None],
        tick: Callable[[], None],
        fatal: Callable[[JournalFailed], None],
        is_off: bool = False,
    ) -> None:
        """Register the message handlers. ``start`` begins the periodic comparison of versions with peers.

        ``views`` is a hash of this program's set of views. ``in_doubt(shard)`` returns whether an entity may have an
        unpublished commit. ``changed(values)`` receives values from peers. ``tick()`` runs before each comparison.
        ``reloading`` and ``reloaded`` are passed to the ``Catalog``.
        """
        self.generation = home_of(store).generation
        """The generation of the journal, or of its home partition, from which the replicated values come.

        It falls behind ``Store.generation`` when the journal may have lost commits.
        """
        self._tick = tick
        self._remoting = remoting
        self._ownership = ownership
        self._store = store
        self._clock = clock
        self._settings = settings
        self._changed = changed
        self._fatal = fatal
        self._loop = asyncio.get_running_loop()
        self.catalog = Catalog(
            store.shards,
            owned_since=lambda shard: 0 if in_doubt(shard) else ownership.owned_since(shard),
            views=views,
            reloading=reloading,
            reloaded=reloaded,
        )
        self._core = AntiEntropy(
            self.catalog, generation=lambda: self.generation, settings=settings, rng=randomness, counters=counters
        )
        self._flush_timer: asyncio.Handle | None = None
        self._flushed_s = float("-inf")
        self._oldest = (float("-inf"), float("inf"))
        """The cache of ``oldest_s``: the time at which it was computed, and its value."""
        self._log_again_s = float("-inf")
        self._is_off = is_off
        """True in a client, which keeps no read model. Nodes of release 0.1 still send it changes, which it ignores."""
        self._tasks: list[asyncio.Task[None]] = []
        for message_type in (DigestRequest, Digest, Updates, Want):
            remoting.register(message_type, self._take)

    def start(self) -> None:
        self._tasks.append(start_task(self._rounds(), "rounds", self._fatal))
        count = partition_count(self._store)
        for partition in range(count):
            shards = range(partition, self.catalog.shards, count)
            self._tasks.append(start_task(self._note_positions(shards), "positions", self._fatal))

    async def stop(self) -> None:
        """Send the last changes without waiting for acknowledgements, and stop the background tasks."""
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        self._flush()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # ------------------------------------------------------------------------------------------------------------ peers

    def set_peers(self, addresses: Iterable[str]) -> None:
        """Set the addresses of the other nodes that are reachable."""
        self._carry_out(self._core.set_peers(addresses, self._clock.lease_s()))

    def connected(self, address: str) -> None:
        self._carry_out(self._core.connected(address, self._clock.lease_s()))

    def lost_contact(self, address: str) -> None:
        self._core.lost_contact(address)

    # ------------------------------------------------------------------------------------------------------- this node

    def published(self, shard: int, key: str, data: bytes) -> None:
        """Record a locally computed value, and schedule sending it if this node writes the shard's CRDT document."""
        if self.catalog.put(shard, key, data):
            self._flush_later(shard)

    def taken_over(self, shard: int, epoch: int) -> bool:
        """Start to reload a newly acquired shard, and return True, if its partition may have lost commits."""
        if is_begun := self.catalog.taken_over(shard, epoch, own_generation(self._store, shard)):
            self._flush_later(shard)
        return is_begun

    def begin(self, shard: int, epoch: int, position: int) -> None:
        """Start replicating a shard that this node has acquired under ``epoch``.

        The local values must reflect the shard's log up to ``position``.
        """
        if self.catalog.begin(shard, epoch, position):
            self._flush_later(shard)

    def forget(self) -> None:
        """Discard all replicated values, because the journal may have lost commits. Adopt its new ``generation``."""
        self.generation = home_of(self._store).generation
        self._core.forget()
        self._oldest = (float("-inf"), float("inf"))

    def expects_document(self, shard: int) -> bool:
        """Return whether a peer may still send this node the shard's published values."""
        return self._core.expects(shard)

    def oldest_s(self) -> float:
        """Return an upper bound on how far this node's views lag behind the journal; infinity if unknown."""
        now_s = self._clock.lease_s()
        if now_s - self._oldest[0] > _AGE_KEPT_S:
            self._oldest = now_s, self.catalog.oldest_s(now_s)
        at_s, age_s = self._oldest
        return age_s + (now_s - at_s)

    def _flush_later(self, shard: int) -> None:
        self._core.changed(shard)
        if self._flush_timer is None:
            gather_s = self._settings.flush_s * max(1.0, len(self._core.peers) / _PEERS_AT_ONCE)
            # After a quiet period, flush without delay, but still collect the changes of this loop iteration.
            wait_s = max(0.0, self._flushed_s + gather_s - self._loop.time())
            self._flush_timer = self._loop.call_later(wait_s, self._flush)

    def _flush(self) -> None:
        self._flush_timer = None
        self._flushed_s = self._loop.time()
        self._carry_out(self._core.flush(self._clock.lease_s()))

    # ---------------------------------------------------------------------------------------------------------- effects

    def _take(self, sender: Peer, message: Any) -> None:
        if not self._is_off:
            self._carry_out(self._core.take(sender.address, message, self._clock.lease_s()))

    def _carry_out(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self._send(effect)
            elif isinstance(effect, Changed):
                self._changed(effect.values)
            elif self._loop.time() >= self._log_again_s:
                self._log_again_s = self._loop.time() + _LOG_INTERVAL_S
                _log.warning("readmodel.refused", sender=effect.address, why=effect.why)

    def _send(self, effect: Send) -> None:
        try:
            sent = self._remoting.send(effect.address, effect.message)
        except WireError as error:
            _log.error("readmodel.not_sent", to=effect.address, why=str(error))
            sent = False
        if not sent:
            self._core.lost_contact(effect.address)

    async def _rounds(self) -> None:
        while True:
            await asyncio.sleep(self._settings.round_s)
            self._tick()
            self._carry_out(self._core.round(self._clock.lease_s()))

    # ---------------------------------------------------------------------------------------------------- log positions

    async def _note_positions(self, of_partition: range) -> None:
        """Periodically record, for each owned shard, the log position up to which all values are published."""
        while True:
            await asyncio.sleep(self._settings.position_s)
            shards = [n for n in of_partition if self.catalog.written_here(n) is not None]
            try:
                statuses = await self._store.status(shards) if shards else []
            except JournalFailed as error:
                self._fatal(error)
                return
            except JournalError as error:
                _log.warning("readmodel.positions_unknown", why=str(error))
                continue
            for status in statuses:
                self._note_position(status)
                # The check visits every entity that was called meanwhile, so let other tasks run between two shards.
                await asyncio.sleep(0)

    def _note_position(self, status: ShardStatus) -> None:
        """If the shard is idle, record that its values are published up to ``status.head``, the end of its log.

        The order matters: if the shard is idle *after* the head was read, every commit up to that head is published.
        """
        shard = status.shard
        document = self.catalog.written_here(shard)
        if (
            document is not None
            and document.position < status.head
            and document.epoch == self.catalog.owned_since(shard)
            and self._ownership.idle(shard)
        ):
            document.reached(status.head)
            self._flush_later(shard)
