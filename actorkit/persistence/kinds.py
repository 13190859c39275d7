"""The kinds of call (command, query, delivery of messages), with the rules for each.

Code that treats kinds differently reads a field of ``Kind``, and never tests for a particular kind. The fields have no
defaults, so a new kind must set every field, and a new field must be set for every kind.
"""

from __future__ import annotations

from typing import Final

import msgspec

__all__ = ["COMMAND", "MESSAGES", "QUERY", "Kind"]


class Kind(msgspec.Struct, frozen=True, kw_only=True, gc=False, eq=False):
    """The rules for one kind of call."""

    name: str
    """The word for this kind in error messages and spans."""
    writes: bool
    """True if the call may store something. It is then fenced and deduplicated, and its outcome can be unknown.

    A call that does not write is simply run again after any failure.
    """
    takes_key: bool
    """True if the caller may give an idempotency key."""
    is_sendable: bool
    """True if the call may be stored and run later: as a message, as a reminder, or as a row of the inbox."""
    carries_messages: bool
    """True if the call has no handler of its own, but carries messages that are each handled as a command.

    Some of the messages may be stored while others are not. So a repeated call is checked against the outbox, and not
    by its command id.
    """


COMMAND: Final = Kind(name="command", writes=True, takes_key=True, is_sendable=True, carries_messages=False)
QUERY: Final = Kind(name="query", writes=False, takes_key=False, is_sendable=False, carries_messages=False)
MESSAGES: Final = Kind(name="command", writes=True, takes_key=False, is_sendable=False, carries_messages=True)
"""The kind of ``messages.DELIVERY``, the call by which the relay delivers messages and reminders."""
