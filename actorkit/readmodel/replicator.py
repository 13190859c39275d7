"""Replicator (a shell): what this node publishes goes to all others, and what they publish comes here.

It drives ``AntiEntropy`` with time, messages and membership, and does what that says.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Protocol

import structlog

from actorkit._util.clock import Clock, Randomness
from actorkit.errors import JournalError, JournalFailed, WireError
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
_SAY_AGAIN_S: Final = 60.0


class OwnedShards(Protocol):
    """The facts about this node's shards that replication needs."""

    def owned_since(self, shard: int) -> int:
        """The epoch under which it was taken over from others, if nobody else can write it at the moment; else 0."""
        ...

    def idle(self, shard: int) -> bool:
        """True if no entity of it has anything in progress: all that it has committed is published."""
        ...


class Replicator:
    """One node's part in the replicated read model."""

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
        in_doubt: Callable[[], bool],
        changed: Callable[[Mapping[str, bytes]], None],
        tick: Callable[[], None],
        fatal: Callable[[JournalFailed], None],
    ) -> None:
        """``views``: the digest of all that this node publishes; ``in_doubt()``: an entity may have committed something
        that it has not published. ``changed(values)`` takes what others have published. ``tick()`` precedes each
        round."""
        self.generation = store.generation
        """The generation of the journal that the catalog reflects."""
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
            store.shards, owned_since=lambda shard: 0 if in_doubt() else ownership.owned_since(shard), views=views
        )
        self._core = AntiEntropy(
            self.catalog, generation=lambda: self.generation, settings=settings, rng=randomness, counters=counters
        )
        self._flush_timer: asyncio.Handle | None = None
        self._flushed_s = float("-inf")
        self._oldest = (float("-inf"), float("inf"))
        """The cache of ``oldest_s``: the time at which it was computed, and its value."""
        self._say_again_s = float("-inf")
        self.is_off = False
        """True in a client, which keeps no read model. Nodes of 0.1 send it their changes all the same."""
        self._tasks: list[asyncio.Task[None]] = []
        for message_type in (DigestRequest, Digest, Updates, Want):
            remoting.register(message_type, self._take)

    def start(self) -> None:
        for work, name in ((self._rounds(), "rounds"), (self._note_positions(), "positions")):
            self._tasks.append(start_task(work, name, self._fatal))

    async def stop(self) -> None:
        """Sends what has changed last, as far as that goes without waiting, and ends."""
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        self._flush()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # ---------------------------------------------------------------------------------------------------------- others

    def set_peers(self, addresses: Iterable[str]) -> None:
        """Takes the addresses of all other nodes that can be reached."""
        self._do(self._core.set_peers(addresses, self._clock.lease_s()))

    def connected(self, address: str) -> None:
        self._do(self._core.connected(address, self._clock.lease_s()))

    def lost_contact(self, address: str) -> None:
        self._core.lost_contact(address)

    # ------------------------------------------------------------------------------------------------------- this node

    def published(self, shard: int, key: str, data: bytes) -> None:
        """Records a new value from this node. If the shard's document has not begun yet, it will begin with it."""
        if self.catalog.put(shard, key, data):
            self._flush_later(shard)

    def begin(self, shard: int, epoch: int, position: int) -> None:
        """Begins the document of a shard taken over under that epoch, whose log is shown up to the position."""
        if self.catalog.begin(shard, epoch, position):
            self._flush_later(shard)

    def forget(self) -> None:
        """Starts over, empty, in the journal's present generation."""
        self.generation = self._store.generation
        self._core.forget()
        self._oldest = (float("-inf"), float("inf"))

    def may_be_told(self, shard: int) -> bool:
        """True if another node may have a document of the shard that is not here yet."""
        return self._core.expects(shard)

    def oldest_s(self) -> float:
        """The greatest possible age of a commit anywhere that is not shown here."""
        now_s = self._clock.lease_s()
        if now_s - self._oldest[0] > _AGE_KEPT_S:
            self._oldest = now_s, self.catalog.oldest_s(now_s)
        at_s, age_s = self._oldest
        return age_s + (now_s - at_s)

    def _flush_later(self, shard: int) -> None:
        self._core.changed(shard)
        if self._flush_timer is None:
            gather_s = self._settings.flush_s * max(1.0, len(self._core.peers) / _PEERS_AT_ONCE)
            # After a quiet time at once, though not before everything of this turn of the loop is there.
            wait_s = max(0.0, self._flushed_s + gather_s - self._loop.time())
            self._flush_timer = self._loop.call_later(wait_s, self._flush)

    def _flush(self) -> None:
        self._flush_timer = None
        self._flushed_s = self._loop.time()
        self._do(self._core.flush(self._clock.lease_s()))

    # ----------------------------------------------------------------------------------------------------------- doing

    def _take(self, sender: Peer, message: Any) -> None:
        if not self.is_off:
            self._do(self._core.take(sender.address, message, self._clock.lease_s()))

    def _do(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self._send(effect)
            elif isinstance(effect, Changed):
                self._changed(effect.values)
            elif self._loop.time() >= self._say_again_s:
                self._say_again_s = self._loop.time() + _SAY_AGAIN_S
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
            self._do(self._core.round(self._clock.lease_s()))

    # ------------------------------------------------------------------------------------------------------- the store

    async def _note_positions(self) -> None:
        """Notes now and then how much of their shards' logs this node's documents show."""
        while True:
            await asyncio.sleep(self._settings.position_s)
            shards = [n for n in range(self.catalog.shards) if self.catalog.written_here(n) is not None]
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
                # It looks at every entity in memory: other tasks run between two shards.
                await asyncio.sleep(0)

    def _note_position(self, status: ShardStatus) -> None:
        """Notes that all that a log had is published, where nothing is in progress *after* the store was read."""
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
