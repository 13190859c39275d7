"""The contract of a journal store, as pytest classes that the tests of each engine subclass.

Start with ``journal``.
"""

from tests.journal.contract.crashes import CrashStore, JournalCrashSpec
from tests.journal.contract.journal import JournalSpec
from tests.journal.contract.kit import MakeStore
from tests.journal.contract.removal import RemovalSpec

__all__ = ["CrashStore", "JournalCrashSpec", "JournalSpec", "MakeStore", "RemovalSpec"]
