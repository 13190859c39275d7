"""Outbox: encoded messages that wait for one peer, within bounds."""

from __future__ import annotations

from collections import deque

__all__ = ["SendQueue"]


class SendQueue:
    """First in, first out; but what is urgent goes before all else."""

    __slots__ = ("_batch_max_bytes", "_max_bytes", "_max_messages", "_payloads", "_urgent", "size_bytes")

    def __init__(self, *, max_messages: int, max_bytes: int, batch_max_bytes: int) -> None:
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._batch_max_bytes = batch_max_bytes
        self._payloads: deque[bytes] = deque()
        self._urgent: deque[bytes] = deque()
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._payloads) + len(self._urgent)

    def offer(self, payload: bytes, fill: float = 1.0, *, urgent: bool = False) -> bool:
        """Takes it, unless more would wait then than ``fill`` times the bounds.

        What is urgent is small: it has the bound on messages for itself, and none in bytes.
        """
        queue = self._urgent if urgent else self._payloads
        size_bytes = self.size_bytes + len(payload)
        if len(queue) >= self._max_messages * fill or (size_bytes > self._max_bytes * fill and not urgent):
            return False
        queue.append(payload)
        self.size_bytes = size_bytes
        return True

    def take_batch(self) -> list[bytes]:
        """The next messages, as many as go in one frame; at least one where there is any."""
        batch: list[bytes] = []
        if self.size_bytes <= self._batch_max_bytes:
            batch = [*self._urgent, *self._payloads]
            self.clear()
            return batch
        payloads = self._urgent or self._payloads
        size_bytes = 0
        while payloads and (not batch or size_bytes + len(payloads[0]) <= self._batch_max_bytes):
            batch.append(payloads.popleft())
            size_bytes += len(batch[-1])
        self.size_bytes -= size_bytes
        return batch

    def clear(self) -> int:
        """Throws everything away; returns how many there were."""
        count = len(self)
        self._payloads.clear()
        self._urgent.clear()
        self.size_bytes = 0
        return count

    def move_to(self, other: SendQueue) -> int:
        """Hands everything over in order; returns how many found no room there."""
        lost = sum(not other.offer(payload, urgent=True) for payload in self._urgent)
        lost += sum(not other.offer(payload) for payload in self._payloads)
        self.clear()
        return lost
