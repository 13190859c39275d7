"""The identity of a journal, which its backups, replicas and copies share. Pure.

It is derived from the secret of the first journal. A copy has a secret of its own, so it stores the identity.
"""

from __future__ import annotations

from hashlib import sha256

from actorkit.journal.parts import parts_of
from actorkit.journal.protocols import Store

__all__ = ["has_lost_nothing", "identity_of", "is_journal", "journal_id"]


def identity_of(store: Store) -> int:
    """Returns the identity as a copy stores it in ``meta``: a signed number of 64 bits."""
    return parts_of(store).identity or int.from_bytes(_of_secret(store), signed=True)


def journal_id(store: Store) -> str:
    """Returns the identity as text."""
    return identity_of(store).to_bytes(8, signed=True).hex()


def is_journal(store: Store, id: str) -> bool:
    """True if the id names this journal. Release 0.2.0 names a copy by its own secret."""
    return id in (journal_id(store), _of_secret(store).hex())


def has_lost_nothing(store: Store) -> bool:
    """True if the generation shows that there has been no restore or fail-over. A copy adds one to the generation."""
    return store.generation == 1 + bool(parts_of(store).identity)


def _of_secret(store: Store) -> bytes:
    return sha256(store.secret).digest()[:8]
