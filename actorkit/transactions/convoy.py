"""A convoy: transactions on the same busy entities take one trip, and one commit decides them. This module does no I/O.

``docs/explanation/transactions.md`` has the argument for its safety. ``departures.py`` forms convoys on the callers'
node, and ``convoy_participant.py`` runs one at an entity.

Each entity runs its members in the convoy's order. It *keeps* a member's events in its state, unless it knows or
expects that the member will not take effect. A later entity may still reject a member that was kept:

    member    ticket type     hall        fate
    1         kept            kept        stored
    2         kept            rejects     its rejection is stored, and the ticket type undoes it
    3         kept            kept        again, because it has seen the events of 2

Nodes exchange these types. Add fields only at the end, with defaults.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Literal

import msgspec
from msgspec.structs import replace

from actorkit.errors import OutcomeUnknown
from actorkit.ids import Trace
from actorkit.transactions.hops import Fate, Hop, HopSignature, Verdict, record_of
from actorkit.transactions.records import Layout, Predecessor, Share, encode_record

MEMBER_MAX_BYTES: Final = 64_000
"""A member whose arguments, events, messages and replies are larger runs alone."""
TRIP_MAX_BYTES: Final = 512_000
"""The same for all members together. With their keys and traces, they must fit into one message."""


class Member(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One transaction of a convoy."""

    id: str
    key: str
    """The caller's idempotency key, or else the id."""
    attempt: int
    trace: Trace
    hop: Hop
    """The hop that the transaction would have at this point if it ran alone."""
    expects_rejection: bool
    """True if every entity is to undo it at once."""
    kept: int = 0
    """The number of its first entities that have kept it."""
    left: Literal["deferred", "alone"] | None = None
    """Its fate, if an entity has not run it, or has discarded its results."""


class ConvoyHop(Hop, frozen=True, array_like=True, gc=False):
    """A convoy on its way. ``stops`` has no requests, and ``promises`` has a guard for each held entity."""

    members: tuple[Member, ...] = ()
    numbers: tuple[tuple[int, ...], ...] = ()
    """For each stop, the indexes of the members that have its entity."""
    crossings: int = 0
    """How often the trip goes from one node to another."""
    patience_s: float = 0.0
    """A hop that has waited this long for its entity is sent back, because other members may not need that entity."""


def in_doubt(stream: str, why: str) -> Verdict:
    """Return the verdict for a trip that may have committed. A held entity passes it on under a new epoch."""
    return Verdict(error=OutcomeUnknown(stream, why), try_again=True)


def may_have_committed(verdict: Verdict) -> bool:
    return isinstance(verdict.error, OutcomeUnknown) or any(fate.what == "stored" for fate in verdict.fates)


def fates_of(members: Sequence[Member], record_max_bytes: int) -> tuple[Fate, ...]:
    """Decide the members of a convoy that has visited all its entities."""
    fates: list[Fate] = []
    undone: set[str] = set()
    """The entities that have kept the events of an earlier member which does not take effect."""
    order = _Order()
    for member in members:
        fate = _fate_of(member, undone, order, record_max_bytes)
        fates.append(fate)
        shares = member.hop.shares
        if fate.what == "stored" and fate.rejected is None:
            order.add(member.id, shares)
        else:
            undone.update([share.stream for share in shares[: member.kept] if share.events])
    return tuple(fates)


def _fate_of(member: Member, undone: set[str], order: _Order, record_max_bytes: int) -> Fate:
    hop = member.hop
    if member.left is not None:
        return Fate(member.left)
    if undone and not undone.isdisjoint([share.stream for share in hop.shares]):
        return Fate("again", hop.rejected)
    if hop.rejected is None and member.expects_rejection:
        return Fate("again")
    follows: tuple[Predecessor, ...] = ()
    if hop.rejected is None:
        follows = order.predecessors(hop.shares)
    record = replace(record_of(member.id, hop, Layout.LISTING), follows=follows)
    if hop.rejected is not None and not hop.is_remembered:
        return Fate("unstored", hop.rejected, record)
    if len(encode_record(record)) > record_max_bytes:
        return Fate("alone")
    return Fate("stored", hop.rejected, record)


class _Order:
    """Finds ``TransactionRecord.follows`` for the members that take effect, in their order."""

    def __init__(self) -> None:
        self._writers: dict[str, Predecessor] = {}
        """The last member with events at each entity."""
        self._readers: dict[str, list[Predecessor]] = {}
        """The members since then that have events only elsewhere."""

    def predecessors(self, shares: Sequence[Share]) -> tuple[Predecessor, ...]:
        found: dict[str, Predecessor] = {}
        for share in shares:
            if share.events:
                for reader in self._readers.get(share.stream, ()):
                    found[reader.id] = reader
            elif share.stream in self._writers:
                writer = self._writers[share.stream]
                found[writer.id] = writer
        return tuple(found.values())

    def add(self, id: str, shares: Sequence[Share]) -> None:
        written = None
        for share in shares:
            if share.events:
                written = Predecessor(id, share)
                self._writers[share.stream] = written
                self._readers.pop(share.stream, None)
        for share in shares:
            if written is not None and not share.events:
                self._readers.setdefault(share.stream, []).append(written)


_decode_hop: Final = msgspec.msgpack.Decoder(ConvoyHop).decode


class _ConvoySignature(HopSignature):
    def decode(self, arguments: bytes) -> tuple[Any, ...]:
        return (_decode_hop(arguments),)


CONVOY_SIGNATURE: Final = _ConvoySignature()
