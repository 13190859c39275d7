"""The settings that the client needs from its caller."""

from __future__ import annotations

from typing import Protocol

__all__ = ["Timeouts"]


class Timeouts(Protocol):
    """The client's time limits. The public ``PostgresSettings`` supplies them, and documents each one."""

    @property
    def connect_timeout_s(self) -> float: ...

    @property
    def answer_timeout_s(self) -> float: ...

    @property
    def long_timeout_s(self) -> float: ...

    @property
    def lock_timeout_s(self) -> float: ...

    @property
    def idle_timeout_s(self) -> float: ...
