"""Anti-entropy: how the documents of the nodes of a cluster come to be the same (pure).

Two ways, as in Demers et al., "Epidemic Algorithms for Replicated Database Maintenance" (1987): what is new is sent to
all others at once by the node that writes it; and in rounds each node asks some others what they have, and whoever has
more for it, so that whatever was lost gets there all the same. What is sent is always the difference between what the
receiver knows and what is here *now*: however many changes there are, what waits for a peer is at most a set of shards.
One message is on its way to a peer at a time; the next one leaves when that was heard.

Every method returns what is to be done, in order.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, TypeAlias

import msgspec

from actorkit._util.clock import Randomness
from actorkit.errors import UpdateRefused
from actorkit.readmodel.catalog import Catalog
from actorkit.readmodel.documents import NOTHING, Update, Version
from actorkit.readmodel.messages import Digest, DigestRequest, Message, Updates, Want
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.readmodel.tables import ReadModelCounters

__all__ = ["AntiEntropy", "Changed", "Discarded", "Effect", "Send"]

_DIGEST_SHARDS: Final = 8_192
"""A message about more shards travels in parts: it must fit into a message."""

_ON_ITS_WAY_S: Final = 2.0
_UPDATES_MAX_BYTES: Final = 1 << 28
"""The most that one peer may send before it is taken. It is hardly more than the largest shard has."""

_OVERHEAD_BYTES: Final = 40
"""The most that an update takes besides its data."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(list[Update]).decode


class Send(msgspec.Struct, frozen=True):
    """A message to send. If that cannot be done, call ``lost_contact``."""

    address: str
    message: Message


class Changed(msgspec.Struct, frozen=True):
    """Values that are new here, by key."""

    values: Mapping[str, bytes]


class Discarded(msgspec.Struct, frozen=True):
    """A peer has sent what was thrown away."""

    address: str
    why: str


Effect: TypeAlias = Send | Changed | Discarded


class _PeerProgress:
    """Knowledge of another node, and what is on its way there and here."""

    __slots__ = ("arrived", "asked_s", "begin", "has_answered", "leaving", "number", "pending", "sent_s")

    def __init__(self) -> None:
        self.has_answered = False
        """True once the peer has sent its digest."""
        self.asked_s: float | None = None
        """The time at which the peer was asked for its digest, unless it has answered."""
        self.pending: dict[int, Version] = {}
        """Shards that it lacks something of, and how much of them it has."""
        self.number = 0
        """The number of the message that the peer has not acknowledged yet; 0: none."""
        self.sent_s = 0.0
        self.leaving = b""
        """The updates that are on their way there, and where the piece begins that was sent last."""
        self.begin = 0
        self.arrived = bytearray()
        """The pieces of updates that it has sent."""


class AntiEntropy:
    """One node's part."""

    def __init__(
        self,
        catalog: Catalog,
        *,
        generation: Callable[[], int],
        settings: ReadModelSettings,
        rng: Randomness,
        counters: ReadModelCounters,
    ) -> None:
        self._catalog = catalog
        self._generation = generation
        self._settings = settings
        self._rng = rng
        self._counters = counters
        self._peers: dict[str, _PeerProgress] = {}
        self._numbers = 0
        self._news: set[int] = set()
        """Shards whose documents this node has changed since the last flush."""
        self._told: dict[int, Version] = {}
        """The version of each shard's document that all peers were to be sent at the last flush."""
        self._wanted: dict[int, tuple[str, float]] = {}
        """Shards that a peer was asked for, and when."""

    @property
    def peers(self) -> Collection[str]:
        return self._peers.keys()

    def expects(self, shard: int) -> bool:
        """True if a peer has more of the shard than is here, or has not said yet what it has."""
        return shard in self._wanted or not all(peer.has_answered for peer in self._peers.values())

    # ---------------------------------------------------------------------------------------------------------- peers

    def set_peers(self, addresses: Iterable[str], now_s: float) -> list[Effect]:
        """The other nodes. Who is new is asked what it has."""
        wanted = set(addresses)
        for address in [address for address in self._peers if address not in wanted]:
            self.lost_contact(address)
            del self._peers[address]
        new = sorted(wanted - self._peers.keys())
        self._peers.update((address, _PeerProgress()) for address in new)
        return [self._ask(address, now_s) for address in new]

    def lost_contact(self, address: str) -> None:
        """Forgets what is known of a peer: what was on its way there may not have arrived."""
        if address in self._peers:
            self._peers[address] = _PeerProgress()
            self._wanted = {shard: asked for shard, asked in self._wanted.items() if asked[0] != address}

    def connected(self, address: str, now_s: float) -> list[Effect]:
        """Starts over with a peer to which there is a new connection."""
        self.lost_contact(address)
        return [self._ask(address, now_s)] if address in self._peers else []

    def forget(self) -> None:
        """Drops the catalog's content, and all that is on its way from or to a peer."""
        self._catalog.forget()
        self._news.clear()
        self._told.clear()
        for address in self._peers:
            self.lost_contact(address)

    def round(self, now_s: float) -> list[Effect]:
        """Asks some others what they have."""
        since_s = now_s - self._settings.answer_timeout_s
        for address, peer in list(self._peers.items()):
            if peer.number and peer.sent_s < since_s:
                self.lost_contact(address)
        # Who has not answered yet is behind: more questions would only be more to be read.
        ready = [each for each, peer in self._peers.items() if peer.asked_s is None or peer.asked_s < since_s]
        effects: list[Effect] = []
        while ready and len(effects) < self._settings.round_peers:
            effects.append(self._ask(ready.pop(int(self._rng.uniform() * len(ready))), now_s))
        return effects

    def _ask(self, address: str, now_s: float) -> Effect:
        self._peers[address].asked_s = now_s
        self._counters.rounds += 1
        return Send(address, DigestRequest(self._generation(), now_s))

    # --------------------------------------------------------------------------------------------------------- sending

    def changed(self, shard: int) -> None:
        """Notes that this node has changed its document of the shard."""
        self._news.add(shard)

    def flush(self, now_s: float) -> list[Effect]:
        """Sends everybody what has changed here."""
        for shard in sorted(self._news):
            before = self._told.get(shard, NOTHING)
            self._told[shard] = self._catalog.version(shard)
            for peer in self._peers.values():
                peer.pending.setdefault(shard, before)
        self._news.clear()
        return [effect for address, peer in self._peers.items() for effect in self._send_to(address, peer, now_s)]

    def _send_to(self, address: str, peer: _PeerProgress, now_s: float) -> list[Effect]:
        """The next piece of what it lacks, if it has heard the last one."""
        if peer.number:
            return []
        size_max = self._settings.batch_bytes
        peer.begin += size_max
        if peer.begin >= len(peer.leaving):
            peer.begin, peer.leaving = 0, self._missing(peer, size_max)
            if not peer.leaving:
                return []
        self._numbers += 1
        peer.number, peer.sent_s = self._numbers, now_s
        end = peer.begin + size_max
        piece, more = peer.leaving[peer.begin : end], end < len(peer.leaving)
        return [Send(address, Updates(self._generation(), peer.number, peer.begin, piece, more))]

    def _missing(self, peer: _PeerProgress, size_max: int) -> bytes:
        """Encodes updates that the peer lacks: as many as fit, or a single larger one."""
        updates: list[Update] = []
        size = 0
        while peer.pending:
            shard, known = next(iter(peer.pending.items()))
            update = self._catalog.missing(shard, known)
            if update is not None:
                size += len(update.data) + _OVERHEAD_BYTES
                if updates and size > size_max:
                    break
                updates.append(update)
            del peer.pending[shard]
        if not updates:
            return b""
        data = _encode(updates)
        self._counters.updates_sent += len(updates)
        self._counters.update_bytes_sent += len(data)
        return data

    # ------------------------------------------------------------------------------------------------------- receiving

    def take(self, address: str, message: Message, now_s: float) -> list[Effect]:
        """Takes what another node has sent."""
        peer = self._peers.get(address)
        if peer is None:
            return []
        if message.generation != self._generation():
            return [
                self._refused(
                    address, "the journal was restored to an earlier state after one of the two nodes had opened it"
                )
            ]
        if isinstance(message, DigestRequest):
            answers = self._answer(address, message, now_s)
            # Perhaps it has just heard of this node, and did not listen to what it was sent before.
            return answers if peer.has_answered else [*answers, *self.connected(address, now_s)]
        if isinstance(message, Digest):
            return self._take_digest(address, peer, message, now_s)
        if isinstance(message, Updates):
            return self._take_updates(address, peer, message, now_s)
        if message.heard == peer.number:
            peer.number = 0
        peer.pending.update(message.known)
        return self._send_to(address, peer, now_s)

    def _answer(self, address: str, question: DigestRequest, now_s: float) -> list[Effect]:
        shards = self._catalog.shards
        effects: list[Effect] = []
        for first in range(0, shards, _DIGEST_SHARDS):
            end = min(first + _DIGEST_SHARDS, shards)
            states = self._catalog.states(now_s, first, end)
            effects.append(Send(address, Digest(self._generation(), question.asked_s, states, end < shards)))
        return effects

    def _take_digest(self, address: str, peer: _PeerProgress, digest: Digest, now_s: float) -> list[Effect]:
        # What is missing here is most likely on its way from its writer, but not from before there was a connection.
        patience_s = _ON_ITS_WAY_S if peer.has_answered else 0.0
        # All that was committed before the question was on its way to the answer.
        heard = (
            state.shard for state in digest.states if self._catalog.heard(state, digest.asked_s, now_s, patience_s)
        )
        known = self._want(address, heard, now_s)
        if not digest.more:
            peer.has_answered, peer.asked_s = True, None
        return [Send(address, Want(self._generation(), 0, known))] if known else []

    def _want(self, address: str, shards: Iterable[int], now_s: float) -> dict[int, Version]:
        """Chooses what the peer is to be asked for: nothing that somebody was asked for a moment ago."""
        since_s = now_s - self._settings.answer_timeout_s
        known: dict[int, Version] = {}
        for shard in shards:
            if shard not in self._wanted or self._wanted[shard][1] < since_s:
                self._wanted[shard] = address, now_s
                known[shard] = self._catalog.version(shard)
        return known

    def _take_updates(self, address: str, peer: _PeerProgress, message: Updates, now_s: float) -> list[Effect]:
        if message.begin == 0:
            peer.arrived.clear()
        if message.begin != len(peer.arrived):
            # A piece was lost: all of it comes again, once its sender is tired of waiting.
            return []
        if len(peer.arrived) + len(message.data) > _UPDATES_MAX_BYTES:
            return [self._refused(address, f"its data for one shard exceeds {_UPDATES_MAX_BYTES} bytes")]
        peer.arrived += message.data
        effects: list[Effect] = []
        lacking: list[int] = []
        if not message.more:
            self._counters.update_bytes_received += len(peer.arrived)
            updates = _decode(peer.arrived)
            lacking = [update.shard for update in updates if not self._take_update(address, update, effects)]
            peer.arrived.clear()
        known = self._want(address, lacking, now_s)
        return [*effects, Send(address, Want(self._generation(), message.number, known))]

    def _take_update(self, address: str, update: Update, effects: list[Effect]) -> bool:
        """Returns whether it could be used."""
        self._counters.updates_received += 1
        try:
            values = self._catalog.take(update)
        except UpdateRefused as error:
            effects.append(self._refused(address, str(error)))
            values = None
        else:
            self._counters.gaps += values is None
        if values is None:
            return False
        self._wanted.pop(update.shard, None)
        if values:
            effects.append(Changed(values))
        return True

    def _refused(self, address: str, why: str) -> Discarded:
        self._counters.updates_refused += 1
        return Discarded(address, why)
