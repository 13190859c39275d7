"""The released import path of the crash tests in ``actorkit.testing.contract``."""

from actorkit.testing.contract.crashes import CrashStore, JournalCrashSpec

__all__ = ["CrashStore", "JournalCrashSpec"]
