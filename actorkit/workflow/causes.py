"""Encodes the trace and the origin of the call that starts a run. All steps of the run inherit them. Pure."""

from __future__ import annotations

from typing import Final

import msgspec

from actorkit.ids import Origin, Trace

__all__ = ["encode_cause", "trace_of_run"]

_decode: Final = msgspec.msgpack.Decoder(tuple[str, Origin | None]).decode


def encode_cause(trace: Trace) -> bytes:
    return msgspec.msgpack.encode((trace.trace_parent, trace.origin))


def trace_of_run(stream: str, cause: bytes) -> Trace:
    """Return the trace of a run's steps. ``cause`` is empty if an earlier release began the run."""
    return Trace(stream, stream, *_decode(cause)) if cause else Trace(stream, stream)
