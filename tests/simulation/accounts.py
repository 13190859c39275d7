"""Accounts for transactions (guarantee P24): the entity, its model, and a check of the events that each request left.

Every call has a tag of its own. An account remembers the tag of its last move, and every reply and rejection shows that
tag. So each answer identifies the state from which it came.
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Final

import msgspec

from actorkit import (
    Event,
    PersistentActor,
    Rejected,
    Run,
    State,
    Transaction,
    applies,
    atomically,
    command,
    published,
    query,
    workflow,
)
from actorkit.journal.protocols import Recorded
from actorkit.journal.records import DELETED_TYPE
from actorkit.testing.checkers import Model, Operation, Outcome, Violation
from tests.checkers.read_model import Seen

__all__ = ["Account", "AccountModel", "check_effects", "check_shown", "circulate", "level_out"]

CENTS_MAX: Final = 60
"""A balance stays between this and its negative."""

Balance = tuple[int, str]
"""The cents, and the tag of the last move."""


class Moved(Event, name="moved"):
    tag: str
    cents: int


class Noted(Event, name="noted"):
    tag: str


class Book(State):
    cents: int = 0
    last: str = ""

    @applies(Moved)
    def moved(self, event: Moved) -> None:
        self.cents += event.cents
        self.last = event.tag

    @applies(Noted)
    def noted(self, event: Noted) -> None:
        pass


class OutOfBounds(Rejected, code="tests.simulation.out-of-bounds"):
    """The move would take the balance beyond its bounds."""


class Account(PersistentActor[Book, Moved | Noted], name="account"):
    """Each handler that callers use returns the balance that it has found."""

    @command
    def move(self, tag: str, cents: int, then: str, other: str) -> Balance:
        """``then`` is ``tell`` or ``remind`` for a note to ``other``, or ``check late`` to reject after the effects."""
        found = self._balance()
        is_allowed = abs(self.state.cents + cents) <= CENTS_MAX
        if is_allowed or then:
            self.emit(Moved(tag, cents))
        if then == "tell":
            self.send(self.get(Account, other).note(tag))
        elif then == "remind":
            self.remind(tag, self.get(Account, other).note(tag), after=timedelta(milliseconds=50))
        if not is_allowed:
            raise OutOfBounds(found=found)
        return found

    @command
    def tell(self, tag: str, other: str) -> Balance:
        self.send(self.get(Account, other).note(tag))
        return self._balance()

    @command
    def touch(self, tag: str) -> Balance:
        return self._balance()

    @command
    def close(self, tag: str) -> Balance:
        found = self._balance()
        self.delete()
        return found

    @command
    def fail(self, tag: str) -> Balance:
        self.emit(Moved(tag, 1))
        raise RuntimeError("injected: the handler fails")

    @command
    def note(self, tag: str) -> None:
        self.emit(Noted(tag))

    @query
    def look(self, tag: str) -> Balance:
        return self._balance()

    @published
    def balance(self) -> Balance | None:
        return self._balance() if self.state.last else None

    def _balance(self) -> Balance:
        return self.state.cents, self.state.last


@workflow
async def circulate(run: Run, ids: list[str]) -> None:
    """Leaves two notes with each account, in two transactions."""
    for tag in (f"{run.id}.0", f"{run.id}.1"):
        await atomically(*(run.get(Account, id).note(tag) for id in ids))


async def level_out(tx: Transaction, tag: str, read: list[str], moved: list[str]) -> int:
    """Moves the sum of some accounts towards 0, at others. Two of these would have write skew without their checks."""
    found = await asyncio.gather(*(tx.get(Account, id).look(tag) for id in read))
    total = sum(cents for cents, _ in found)
    for number, id in enumerate(moved):
        tx.add(tx.get(Account, id).move(f"{tag}.{number}", max(min(-total, 9), -9), "", ""))
    return total


class AccountModel(Model[Balance]):
    """A call of unknown outcome that would not succeed has no next state, so no later call can be the rejected one."""

    reads = frozenset({"look", "touch", "tell"})

    def initial(self) -> Balance:
        return 0, ""

    def step(self, state: Balance, operation: Operation) -> Collection[Balance]:
        after, succeeds = state, operation.name != "fail"
        if operation.name == "close":
            after = self.initial()
        elif operation.name == "move":
            after = state[0] + operation.arguments[1], operation.arguments[0]
            succeeds = abs(after[0]) <= CENTS_MAX
        if operation.outcome is Outcome.REJECTED:
            return [state] if not succeeds and operation.details["found"] == list(state) else []
        return [after] if succeeds and (operation.outcome is Outcome.UNKNOWN or operation.value == list(state)) else []


# ------------------------------------------------------------------------------------------------------------- checks

_Effect = tuple[str, str, str]
"""The stream, the event's type, and the tag."""


def check_effects(
    streams: Mapping[str, list[Recorded]], operations: Sequence[Operation], runs: Mapping[str, list[str]]
) -> Iterator[Violation]:
    """Each request has all of its events, messages and reminders once, or none of them.

    Only for a journal with an empty outbox. ``runs`` has the accounts of each run of ``circulate``.
    """
    stored = Counter[_Effect]()
    forgotten: set[str] = set()
    """The tags of the moves before a deletion, which has removed their reminders unless they were due earlier."""
    for stream, events in streams.items():
        moves: list[str] = []
        for event in events:
            if event.type == DELETED_TYPE:
                forgotten.update(moves)
            elif event.type in ("moved", "noted"):
                tag = msgspec.msgpack.decode(event.payload)["tag"]
                stored[stream, event.type, tag] += 1
                moves += [tag] * (event.type == "moved")
    requests: dict[str, list[Operation]] = {}
    for operation in operations:
        if operation.calls:
            requests.setdefault(operation.calls[0].arguments[0], []).append(operation)
    for tag, attempts in requests.items():
        outcomes = {attempt.outcome for attempt in attempts}
        found = {effect: stored.pop(effect, 0) for call in attempts[0].calls for effect in _effects_of(call)}
        reminded = {call.arguments[0] for call in attempts[0].calls if call.arguments[2:3] == ("remind",)} & forgotten
        counts = {n for (_, kind, of), n in found.items() if n or kind != "noted" or of not in reminded}
        allowed = [{1}] if Outcome.REPLIED in outcomes else [{0}, {1}] if Outcome.UNKNOWN in outcomes else [{0}]
        if counts and counts not in allowed:
            ended = sorted(outcome.value for outcome in outcomes)
            yield Violation("P24", f"request {tag}", f"its attempts ended as {ended}, and its effects are {found}")
    for run, ids in runs.items():
        notes = [stored.pop((f"account/{id}", "noted", f"{run}.{step}"), 0) for id in ids for step in (0, 1)]
        if set(notes) != {1}:
            yield Violation("P24", f"circulate/{run}", f"its notes to {ids} are stored {notes} times")
    for stream, kind, tag in stored:
        yield Violation("P24", stream, f"it has the event {kind} of {tag}, which no successful call emits")


def _effects_of(call: Operation) -> Iterator[_Effect]:
    tag = call.arguments[0]
    if call.name == "move":
        yield call.entity, "moved", tag
    if call.name == "tell" or (call.name == "move" and call.arguments[2] in ("tell", "remind")):
        yield f"account/{call.arguments[-1]}", "noted", tag


def check_shown(streams: Mapping[str, list[Recorded]], seen: Sequence[Seen]) -> Iterator[Violation]:
    """A view shows only balances that the journal has at that version, and never those of an aborted transaction."""
    balances: dict[tuple[str, int], list[object]] = {}
    for stream, events in streams.items():
        cents, last = 0, ""
        for event in events:
            if event.type == DELETED_TYPE:
                cents, last = 0, ""
            elif event.type == "moved":
                moved = msgspec.msgpack.decode(event.payload, type=Moved)
                cents, last = cents + moved.cents, moved.tag
            balances[stream, event.sequence] = [cents, last]
    for each in seen:
        if each.value != (right := balances.get((f"account/{each.key}", each.version))):
            what = f"{each.node} showed {each.value} in version {each.version}, and the journal has {right}"
            yield Violation("E", each.key, what)
