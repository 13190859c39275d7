"""Derives the idempotency keys of a run's steps, and the seed of its random numbers and ids. Does no I/O.

Neither may depend on anything that restoring a backup loses, such as a random number, a time, or the number of events
in an earlier history. They follow from the journal's id, from the run's id and first arguments, from how often
retention has removed that id, and from the chain of ``again`` and ``replace`` that led to the history.

``Began`` stores the seed and the ``key_scope``, so every release from 0.3.0 on computes the same keys for a history.
Release 0.2.0 builds keys from ``Began.at``, and from the seed if the history is ``salted``. So a history gets a
``key_scope`` only once no 0.2.0 node owns shards.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from hashlib import blake2b
from typing import Any, cast

import msgspec

from actorkit.workflow.events import Began
from actorkit.workflow.model.beginnings import Beginning


def first_seed(journal: str, stream: str, removals: int, work: bytes) -> int:
    """Return the random seed of a run's first history. It includes the journal's id, so outsiders cannot compute it.

    ``work`` is the hash of the arguments. Without one, this is the seed of release 0.4.0.
    """
    return _seed(f"{journal}\n{stream}\n{removals}".encode() + work)


def work_of_child(beginning: Beginning) -> bytes:
    """Return the hash of a child run's arguments without datetimes, because ``run.now`` differs after a restore."""
    has_time = False

    def hashed(value: Any) -> bytes:
        nonlocal has_time
        if isinstance(value, datetime):
            has_time = True
            return b""
        if isinstance(value, dict):
            value = sorted(map(hashed, cast("dict[object, object]", value).items()))
        elif isinstance(value, list | tuple):
            value = list(map(hashed, cast("list[object]", value)))
        return blake2b(msgspec.msgpack.encode(value), digest_size=16).digest()

    # The encoding of every datetime has this byte.
    if b"\xff" in beginning.arguments:
        with suppress(TypeError, RecursionError, msgspec.MsgspecError):
            timeless = hashed(msgspec.msgpack.decode(beginning.arguments))
            if has_time:
                return timeless
    return beginning.digest


def next_seed(seed: int, digest: bytes) -> int:
    """Derive the random seed for a restarted run from its previous ``seed``.

    After ``replace``, ``digest`` is the hash of the new arguments. After ``run.again``, ``digest`` is empty, because
    those arguments often hold timestamps and the seed must be reproducible.
    """
    return _seed(b"%d\n%b" % (seed, digest))


def seed_after_pause(seed: int) -> int:
    """Derive the seed of a run that leaves the queues of limits for a pause. A limit keeps its places under it."""
    return next_seed(seed, b"pause")


def key_scope(at: int, seed: int, *, is_seeded: bool, is_salted: bool) -> str:
    """Return the text that makes a history's step keys differ from those of other histories.

    ``at`` is the sequence number at which the history begins. The text is empty if that of commands is the same.
    """
    if at == 1 and is_seeded == is_salted:
        return ""
    if is_seeded:
        return f"1+{seed}"
    return "1"


def scopes_of(began: Began, rules: int) -> tuple[str, str]:
    """Return two texts that make a history's idempotency keys unique: one for entity commands, one for step functions.

    Commands always use the text that every release computes. That is safe, because restoring a backup resets the
    entities together with the run. Step functions use ``began.key_scope`` if it is set. They fall back to the commands'
    text if an earlier release has continued the history, in which case ``rules`` is below ``began.rules``.
    """
    common = f"{began.at}+{began.seed}" if began.salted else f"{began.at}"
    return common, began.key_scope if began.key_scope and rules >= began.rules else common


def step_key(run: str, scope: str, name: str, number: int, inputs: bytes | None = None) -> str:
    """Return a step's idempotency key. Pass the hash of its ``inputs`` only if they have changed after a rewind."""
    named = f"{run}\n{scope}\n{name}\n{number}"
    return blake2b((named if inputs is None else f"{named}\n{inputs.hex()}").encode(), digest_size=16).hexdigest()


def _seed(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest()) >> 1
