"""Derives the idempotency keys of a run's steps, and the seed of its random numbers and ids. Does no I/O.

Neither may depend on anything that restoring a backup loses, such as a random number, a time, or the number of events
in an earlier history. They follow from the run's id, from how often retention has removed that id, and from the chain
of ``again`` and ``replace`` that led to the history.

Release 0.2.0 builds keys from ``Began.at``, and from the seed if the history is ``salted``. For the first history of a
run, that gives the same keys as here. Other histories get a ``key_scope``, but only once no 0.2.0 node owns shards.
"""

from __future__ import annotations

from hashlib import blake2b

from actorkit.workflow.events import Began

__all__ = ["first_seed", "key_scope", "next_seed", "scopes_of"]


def first_seed(journal: str, stream: str, removals: int) -> int:
    """Return the random seed of a run's first history. It includes the journal's id, so outsiders cannot compute it."""
    return _seed(f"{journal}\n{stream}\n{removals}".encode())


def next_seed(seed: int, digest: bytes) -> int:
    """Derive the random seed of a run that restarts with an empty history from its previous ``seed``.

    If a caller restarts the run with ``replace``, ``digest`` is the hash of the new arguments. If the run restarts
    itself with ``run.again``, it is empty: those arguments often hold timestamps, and the seed must be reproducible.
    """
    return _seed(b"%d\n%b" % (seed, digest))


def key_scope(at: int, seed: int, *, is_first_of_id: bool) -> str:
    """Return the text that keeps step keys unique to a history that begins at the sequence number ``at``."""
    if at == 1:
        return ""
    return "1" if is_first_of_id else f"1+{seed}"


def scopes_of(began: Began, rules: int) -> tuple[str, str]:
    """Return the two texts that keep a history's idempotency keys unique: for entity commands, and for step functions.

    Restoring a backup resets entities together with the run, so commands always use the text that every release
    computes. Step functions use it too once an earlier release has continued the history, which shows in lower
    ``rules``.
    """
    common = f"{began.at}+{began.seed}" if began.salted else f"{began.at}"
    return common, began.key_scope if began.key_scope and rules >= began.rules else common


def _seed(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest()) >> 1
