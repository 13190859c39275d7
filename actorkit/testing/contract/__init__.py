"""The contract of a journal store, as pytest classes that authors of stores subclass.

Start with ``journal``.
"""

from actorkit.testing.contract.crashes import CrashStore, JournalCrashSpec
from actorkit.testing.contract.journal import JournalSpec
from actorkit.testing.contract.kit import MakeStore
from actorkit.testing.contract.removal import RemovalSpec

__all__ = ["CrashStore", "JournalCrashSpec", "JournalSpec", "MakeStore", "RemovalSpec"]
