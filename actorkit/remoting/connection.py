"""Connection (a shell): a link and the association that lives on it, with the timer that keeps it going."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol

import msgspec

from actorkit.errors import WireError
from actorkit.remoting.association import Association, AssociationState
from actorkit.remoting.transport import Link

__all__ = ["Connection", "ConnectionOwner", "RemotingCounters"]


class RemotingCounters(msgspec.Struct):
    """Monotonic counters over all connections of a node, for metrics."""

    messages_sent: int = 0
    messages_received: int = 0
    frames_sent: int = 0
    frames_received: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    messages_not_accepted: int = 0
    """Messages that `send` refused, because the send buffer was full or the peer was unreachable."""
    messages_discarded: int = 0
    """Messages that were accepted but never written, because the connection broke or could not be made."""
    messages_dropped: int = 0
    """Received messages of an unknown type, or that did not match their type."""
    receivers_failed: int = 0
    """Exceptions raised by the receivers of messages or events."""
    connected: int = 0
    reconnected: int = 0
    """Connections to addresses that were connected before."""
    disconnected: int = 0
    unreachable: int = 0
    handshakes_failed: int = 0
    """Incoming connections that failed the handshake."""
    connections_turned_away: int = 0
    """Connections refused by the limits on their rate and number."""


class ConnectionOwner(Protocol):
    """The owner of a connection, which decides about the peer and is told of each change."""

    def met(self, connection: Connection) -> None:
        """Answers a peer that has said who it is: by ``association.prove`` or ``end``."""
        ...

    def judge(self, connection: Connection) -> None:
        """Answers a peer that has proved itself: by ``association.accept`` or ``refuse``."""
        ...

    def opened(self, connection: Connection) -> None:
        """Notes that the connection is open."""
        ...

    def arrived(self, connection: Connection, messages: Sequence[msgspec.Struct]) -> None:
        """Messages have come."""
        ...

    def dropped(self, connection: Connection, errors: Sequence[WireError]) -> None:
        """Messages have come that cannot be used."""
        ...

    def drain(self, connection: Connection) -> None:
        """Sends waiting messages, now that there is room for more frames."""
        ...

    def ended(self, connection: Connection) -> None:
        """Notes that the connection has ended. Called once, and last."""
        ...


class Connection:
    """Implements ``LinkHandler``."""

    __slots__ = (
        *("_counters", "_ended", "_judged", "_loop", "_met", "_owner", "_stalled_at_s", "_stalled_max_s", "_timer"),
        *("association", "link", "opened_at_s", "prompt", "writable_now"),
    )

    def __init__(
        self,
        link: Link,
        association: Association,
        owner: ConnectionOwner,
        counters: RemotingCounters,
        *,
        stalled_max_s: float,
    ) -> None:
        """``stalled_max_s`` is how long the other end may take nothing."""
        self.link = link
        self.association = association
        self.opened_at_s: float | None = None
        self.writable_now = True
        self.prompt = False
        """The newest batch has brought one message alone, and nothing was sent since: the answer to it, or what its
        receiver sends next, leaves at once. After larger batches, and after that one, messages gather for a turn of the
        loop, so that busy nodes fill their frames."""
        self._owner = owner
        self._counters = counters
        self._loop = asyncio.get_running_loop()
        self._met = False
        self._judged = False
        self._ended = False
        self._stalled_at_s = 0.0
        self._stalled_max_s = stalled_max_s
        self._timer = self._loop.call_at(association.next_tick_s, self._tick)

    def received(self, frame: bytes) -> None:
        counters, association = self._counters, self.association
        counters.frames_received += 1
        counters.bytes_received += len(frame)
        messages = association.receive(self._loop.time(), frame)
        if messages:
            counters.messages_received += len(messages)
            self.prompt = len(messages) == 1
            self._owner.arrived(self, messages)
        if association.state is not AssociationState.OPEN or self.opened_at_s is None or association.refused:
            self.settle()

    def settle(self) -> None:
        """Does whatever the association's new state asks for."""
        association, owner = self.association, self._owner
        if association.refused:
            refused, association.refused = association.refused, []
            owner.dropped(self, refused)
        if association.state is AssociationState.MEETING and not self._met:
            self._met = True
            owner.met(self)
        if association.state is AssociationState.JUDGING and not self._judged:
            self._judged = True
            owner.judge(self)
        self._send_outgoing()
        if association.state is AssociationState.OPEN and self.opened_at_s is None:
            self.opened_at_s = self._loop.time()
            self._schedule()
            self.link.trust()
            owner.opened(self)
        elif association.state is AssociationState.ENDED:
            self.finish()

    def _send_outgoing(self) -> None:
        outgoing = self.association.outgoing
        if outgoing:
            self.association.outgoing = []
            for frame in outgoing:
                self._put(frame)

    def send_batch(self, payloads: Sequence[bytes]) -> None:
        """Sends one frame with these messages."""
        self.prompt = False
        self._counters.messages_sent += len(payloads)
        self._put(self.association.seal_batch(self._loop.time(), payloads))

    def _put(self, frame: bytes) -> None:
        self._counters.frames_sent += 1
        self._counters.bytes_sent += len(frame)
        writable = self.link.send(frame)
        if self.writable_now and not writable:
            self._stalled_at_s = self._loop.time()
        self.writable_now = writable

    def writable(self) -> None:
        self.writable_now = True
        self._owner.drain(self)

    def closed(self, why: str) -> None:
        self.association.end(why)
        self.finish()

    def end(self, why: str) -> None:
        """Ends it from this side."""
        self.association.end(why)
        self.finish()

    def finish(self) -> None:
        """Closes the link and tells the owner, after the association has ended."""
        if self._ended:
            return
        self._ended = True
        self._timer.cancel()
        self._send_outgoing()
        self.link.close(abort=not self.association.says_why)
        self._owner.ended(self)

    def _tick(self) -> None:
        now_s = self._loop.time()
        if not self.writable_now and now_s >= self._stalled_at_s + self._stalled_max_s:
            self.association.end(f"the peer has accepted no data for {self._stalled_max_s:g} s")
        self.association.tick(now_s)
        self.settle()
        if not self._ended:
            self._schedule()

    def _schedule(self) -> None:
        self._timer.cancel()
        self._timer = self._loop.call_at(self.association.next_tick_s, self._tick)
