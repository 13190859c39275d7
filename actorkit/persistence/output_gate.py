"""The output gate: nothing leaves before what it depends on is durable.

Commands are handled one after the other without waiting for the disk; what they answer stands in line. An answer with
an append of its own may leave when that append is durable; one that rests on memory (a query, a refusal) when
everything before it is. Since appends of one entity land in order, the line is a plain queue whose head leaves when it
is durable. (Compare the "output commit" problem in Elnozahy et al., "A Survey of Rollback-Recovery Protocols", 2002,
and "externally synchronous" I/O in Nightingale et al., "Rethink the Sync", 2006.)

``settle`` says what becomes of the line when the entity's memory has been thrown away. Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec

from actorkit._util.spans import CommandSpan
from actorkit.errors import CallError, HandlerFailed
from actorkit.journal.protocols import Append, Feature, StoredSnapshot
from actorkit.persistence.calls import Call

__all__ = ["Answer", "settle"]


class Answer(msgspec.Struct, eq=False):
    """The answer to a call that has been handled, given out once it may be."""

    call: Call[Any]
    reply: Any
    ending: CallError | None
    """The error that the call ends with, if not with the reply."""
    sequence: int
    """The entity's sequence, as the answer has seen it."""
    append: Append | None = None
    """The append that has to be stored first; ``None``: the answer rests on memory."""
    durable: bool = True
    """True if it has no append, or that is stored."""
    is_last: bool = True
    """False for a message that is not the last of those that came together: they are answered with that one."""
    effects: Sequence[Callable[[], None]] = ()
    lost: bool = False
    """True if its append is surely not stored."""
    refused: str = ""
    """The reason why the journal has refused its append, if it has."""
    size_bytes: int = 0
    """The size of a query's reply that waits here, where it may be large."""
    views: Sequence[tuple[str, Any]] = ()
    snapshot: StoredSnapshot | None = None
    span: CommandSpan | None = None
    """The command's span, which ends when the append has a result."""
    feature: Feature | None = None
    """Set if the append was held back until the journal uses this feature. The call is then handled again."""


def settle(answers: Iterable[Answer], sequence: int) -> tuple[list[Answer], list[Call[Any]]]:
    """Returns the answers that are true, now that the stream is known to end at ``sequence``; and the calls to handle
    again.

    Only for answers since which nobody else can have written. Then what was appended is stored in its order up to that
    sequence, and no further. Whoever has seen only that has seen the truth, queries and refusals included; from the
    first lost event on, all are handled again. A lost append without events (a refusal that is to be remembered, say)
    is as true as it was: its answer comes back as not ``durable``, to be stored again.
    """
    true: list[Answer] = []
    again: dict[Call[Any], None] = {}
    broken = False
    refused: set[str | None] = set()
    for answer in answers:
        append = answer.append
        lost = append is not None and bool(append.events) and (answer.lost or answer.sequence > sequence)
        if broken or (lost and not answer.refused):
            broken = True
            again[answer.call] = None
        elif append is None and answer.call.key is not None and answer.call.key in refused:
            # It repeats what was never stored.
            again[answer.call] = None
        elif answer.refused:
            broken = lost
            refused.add(answer.call.key)
            ending = HandlerFailed(
                str(answer.call.pid), f"the journal rejected the command's changes: {answer.refused}"
            )
            true.append(Answer(answer.call, None, ending, 0))
        else:
            answer.durable = answer.durable or append is None or bool(append.events)
            true.append(answer)
    answered = {answer.call for answer in true if answer.is_last}
    # Where the activation has ended among messages that came together, the others are still to be handled.
    again.update((answer.call, None) for answer in true if answer.call not in answered)
    _renew_notes(true)
    return true, list(again)


def _renew_notes(answers: list[Answer]) -> None:
    """Gives the appends that are to be stored again the newest note on their run.

    No sequence holds an append without events in its place: later ones may have overtaken it. Its own note would then
    say of a run that has ended that it is running.
    """
    newest = None
    for answer in reversed(answers):
        if answer.append is not None and answer.append.run is not None:
            newest = newest or answer.append.run
            if not answer.durable:
                answer.append = msgspec.structs.replace(answer.append, run=newest)
