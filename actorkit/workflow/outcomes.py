"""Outcomes are told to the body of a workflow, one thing at a time: how a step ended, a signal, that time has passed.

The journal of a run is the list of its outcomes. Pure.
"""

from __future__ import annotations

from typing import Final

import msgspec

from actorkit.errors import Rejected
from actorkit.persistence.records import decode_outcome, encode_rejection

__all__ = [
    "CANCELLED",
    "TIME",
    "StepOutcome",
    "decode_outcomes",
    "encode_outcomes",
    "refusal_as_stored",
    "stored_refusal",
]

TIME: Final = "time"
"""The name of the outcome that only says how late it is."""
CANCELLED: Final = "cancelled"
"""The name of the outcome that somebody wants the run to end."""


class StepOutcome(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One thing that the body was told."""

    name: str
    """The step's name: ``Wallet/ann.hold``, or the function's; ``signal Approval``; or one of the two above."""
    number: int
    """Counts the steps of that name in the run, from 1."""
    digest: bytes
    """The digest of the step's arguments."""
    at_us: int
    """The time that the body sees from then on, in microseconds since 1970 UTC."""
    reply: bytes = b""
    """The step's reply, as MessagePack."""
    refusal: bytes = b""
    """Set: the step was refused."""


encode_outcomes: Final = msgspec.msgpack.Encoder().encode
decode_outcomes: Final = msgspec.msgpack.Decoder(list[StepOutcome]).decode


def refusal_as_stored(refusal: Rejected) -> bytes:
    """Raises as ``encode_rejection``."""
    return encode_rejection(b"", refusal)


def stored_refusal(stored: bytes) -> Rejected:
    """The refusal, made anew, since whoever raises it changes it."""
    refusal = decode_outcome(stored).rejection()
    assert refusal is not None
    return refusal
