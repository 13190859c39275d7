"""A map of encoded values in pycrdt, the Python binding of the CRDT library Yjs.

Each map has one writer. pycrdt would resolve concurrent writes of a key by client id, and ignore the value versions.

pycrdt is slow to import, so the modules that ``import actorkit`` loads must not import this one.
"""

from __future__ import annotations

from typing import Any, Final

from pycrdt import Doc, Map, write_var_uint

from actorkit.errors import UpdateRefused

_ROOT: Final = "m"
_WRITER: Final = 1
"""The Yjs client id of all maps."""


class YjsMap:
    """A pycrdt document with one map. Its *clock* is the number of writes. Use it within ``ConvertingFailures``."""

    def __init__(self) -> None:
        self.doc: Doc[Any] = Doc(client_id=_WRITER)
        self.map: Map[Any] = self.doc.get(_ROOT, type=Map)

    def changes_since(self, clock: int) -> bytes:
        return self.doc.get_update(_state(clock))

    def apply(self, data: bytes) -> dict[str, bytes]:
        """Apply a Yjs update, and return the values that it has changed. A removed key has an empty value."""
        changes: dict[str, Any] = {}

        def note(event: Any) -> None:
            changes.update(event.keys)

        observer = self.map.observe(note)
        try:
            self.doc.apply_update(data)
        finally:
            self.map.unobserve(observer)
        # Sort the keys: pycrdt's order varies, which would make simulations non-deterministic.
        return {key: bytes(changes[key].get("newValue", b"")) for key in sorted(changes)}

    def require_clock(self, clock: int) -> None:
        if not clock or self.doc.get_state() != _state(clock):
            raise ValueError("the update is incomplete")


def encode_map(shard: int, values: dict[str, bytes]) -> bytes:
    """Return the Yjs update that creates a map of these values. Raises ``UpdateRefused``."""
    with ConvertingFailures(shard):
        written = YjsMap()
        written.map.update(values)
        return written.changes_since(0)


def decode_map(shard: int, data: bytes) -> dict[str, bytes]:
    """Return the values that ``encode_map`` has encoded. Raises ``UpdateRefused``."""
    with ConvertingFailures(shard):
        read = YjsMap()
        values = read.apply(data)
        read.require_clock(len(values))
        return values


def _state(clock: int) -> bytes:
    """Return the Yjs state vector of a document that has all changes before ``clock``."""
    if not clock:
        return b"\0"
    return b"\1" + write_var_uint(_WRITER) + write_var_uint(clock)


class ConvertingFailures:
    """Converts any failure inside pycrdt to ``UpdateRefused``. Exceptions such as ``KeyboardInterrupt`` pass through.

    A Rust panic is not an ``Exception``. It is recognized by name, because each extension module has its own class.
    """

    def __init__(self, shard: int) -> None:
        self._shard = shard

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None or isinstance(error, UpdateRefused):
            return
        if isinstance(error, Exception) or any(each.__name__ == "PanicException" for each in type(error).__mro__):
            raise UpdateRefused(f"an update of shard {self._shard}", f"pycrdt failed: {error!r}") from error
