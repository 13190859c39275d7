"""The released import path of ``actorkit.testing.contract``."""

from actorkit.testing.contract.journal import JournalSpec
from actorkit.testing.contract.kit import MakeStore, StoreSpec, outcome_of, owing, some_append, take_shards

__all__ = ["JournalSpec", "MakeStore", "StoreSpec", "outcome_of", "owing", "some_append", "take_shards"]
