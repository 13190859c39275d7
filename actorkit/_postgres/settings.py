"""The time limits that a user of this package, such as the journal, must supply for its PostgreSQL connections."""

from __future__ import annotations

from typing import Protocol

__all__ = ["Timeouts"]


class Timeouts(Protocol):
    """The time limits of PostgreSQL connections. The public ``PostgresSettings`` supplies and documents them."""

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
