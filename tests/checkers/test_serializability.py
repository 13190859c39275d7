"""Strict serializability: correct histories of transactions pass, and each anomaly is found."""

from collections.abc import Collection, Iterator
from itertools import count
from typing import Any

import msgspec
import pytest

from actorkit import Rejected
from actorkit._base.ids import shard_of
from actorkit.errors import HandlerFailed, IdempotencyKeyReused, OutcomeUnknown, Overloaded, Unavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.records import Gap, Promise, Recorded, ShardStatus
from actorkit.persistence.records import encode_outcome, encode_rejection, with_transaction
from actorkit.testing.checkers import History, Model, Operation, Outcome, Recorder, check_serializable
from actorkit.testing.checkers.contents import Contents
from actorkit.testing.checkers.history import HistoryError
from actorkit.testing.checkers.linearizability import check_linearizable
from actorkit.testing.checkers.report import render
from actorkit.transactions.records import CallRecord, Share, TransactionRecord, encode_record
from tests.checkers.journal_audit import audit_journal, check_acknowledged

Leg = tuple[str, int | None]
"""An account, and the amount that is added to it. ``None`` is a query."""

TRANSFER: list[Leg] = [("a", -3), ("b", 3)]
BOTH: list[Leg] = [("a", None), ("b", None)]
UNKNOWN = OutcomeUnknown("a", "no reply arrived in time")

encode = msgspec.msgpack.encode


class Short(Rejected, code="tests.checkers.short"):
    """The balance would be negative."""


class Balance(Model[int]):
    """An account that begins with 10. Each call returns the balance after it."""

    reads = frozenset({"look"})

    def initial(self) -> int:
        return 10

    def step(self, state: int, operation: Operation) -> Collection[int]:
        after = state + sum(operation.arguments)
        if operation.outcome is Outcome.REJECTED:
            return [state] if after < 0 else []
        return [after] if after >= 0 and (operation.outcome is Outcome.UNKNOWN or operation.value == after) else []


def short(index: int | None) -> Short:
    rejection = Short()
    rejection.call_index = index
    return rejection


def call_of(leg: Leg) -> tuple[str, str, list[int]]:
    id, amount = leg
    return (f"account/{id}", "look", []) if amount is None else (f"account/{id}", "add", [amount])


class Story:
    """A history and a journal that a test writes by hand. Real time is the order in which it calls the methods."""

    def __init__(self) -> None:
        self.recorder = Recorder()
        self.log: list[Recorded] = []
        self.promises: list[Promise] = []
        self.gaps: list[Gap] = []
        self._asked: dict[int, tuple[list[Leg], str | None, bool]] = {}
        self._stamps: Iterator[int] = count(1)

    def begin(self, legs: list[Leg] | Leg, key: str | None = None) -> int:
        """Begin a transaction, or an ordinary call if ``legs`` is no list."""
        id = f"c{len(self.recorder) + 1}"
        if isinstance(legs, list):
            number = self.recorder.invoke_transaction("c", [*map(call_of, legs)], at_us=0, key=key, command_id=id)
            self._asked[number] = legs, key, True
        else:
            number = self.recorder.invoke("c", *call_of(legs), at_us=0, key=key, command_id=id)
            self._asked[number] = [legs], key, False
        return number

    def end(self, number: int, result: Any) -> None:
        if isinstance(result, Exception):
            self.recorder.failed(number, result, at_us=0)
        else:
            self.recorder.replied(number, result, at_us=0)

    def appends(self, number: int, result: Any, **after: int) -> dict[str, Recorded]:
        """Return an operation's record for each account, the committing one first. ``after`` overrides a version."""
        legs, key, is_transaction = self._asked[number]
        is_rejected, ids = isinstance(result, Rejected), [*dict.fromkeys(id for id, _ in legs)]
        rejection = encode_rejection(b"", Short()) if is_rejected else b""
        shares = [
            Share(
                f"account/{id}",
                after.get(id, sum(each.stream == f"account/{id}" and each.sequence > 0 for each in self.log)),
                int(not is_rejected and any(amount for other, amount in legs if other == id)),
            )
            for id in ids
        ]
        command, outcome = f"c{number}", rejection or encode_outcome(b"", encode(None if is_transaction else result))
        if is_transaction:
            command = f"tx:{command}"
            calls = [
                CallRecord(ids.index(leg[0]), call_of(leg)[1], b"" if is_rejected else encode(result[index]), b"")
                for index, leg in enumerate(legs)
            ]
            rejected = result.call_index if is_rejected else None
            record = TransactionRecord(command, tuple(shares), tuple(calls), rejected, rejection)
            key, outcome = key or command, with_transaction(outcome, encode_record(record), rejection)
        return {
            id: Recorded(
                shard=0,
                position=0,
                stream=share.stream,
                sequence=(share.after + 1) * share.events,
                type="added" * share.events,
                version=1,
                payload=b"",
                time_us=0,
                epoch=1,
                metadata=encode([command, "add", "", "", "", next(self._stamps)]),
                key=key,
                outcome=outcome,
            )
            for id, share in reversed([*zip(ids, shares, strict=True)])
        }

    def store(self, number: int, result: Any) -> None:
        self.log += self.appends(number, result).values()

    def do(self, legs: list[Leg] | Leg, result: Any, key: str | None = None) -> None:
        """Begin an operation, store it, and answer it."""
        number = self.begin(legs, key)
        self.store(number, result)
        self.end(number, result)

    def ask(self, legs: list[Leg] | Leg, result: Any, key: str | None = None) -> None:
        """Begin an operation and answer it, without storing anything."""
        self.end(self.begin(legs, key), result)

    def promise(self, id: str) -> None:
        self.promises.append(Promise(shard_of(f"account/{id}", 1), 0, f"account/{id}", b""))

    @property
    def contents(self) -> Contents:
        log = [msgspec.structs.replace(record, position=n) for n, record in enumerate(self.log, 1)]
        streams = {each.stream: [r for r in log if r.stream == each.stream and r.sequence] for each in log}
        status = {0: ShardStatus(0, "", 1, len(log))}
        return Contents(MemoryJournal().capabilities, {0: log}, status, streams, {}, self.gaps, self.promises)

    @property
    def findings(self) -> str:
        return "\n".join(map(str, check_serializable(self.contents, self.recorder.history(), Balance())))

    @property
    def other_findings(self) -> str:
        """What the checkers of single entities and of the journal find."""
        history = self.recorder.history()
        wrong = [verdict for verdict in check_linearizable(history, Balance()) if not verdict.ok]
        violations = audit_journal(self.contents) + check_acknowledged(self.contents, history)
        return render(wrong, violations) if wrong or violations else ""


@pytest.fixture
def story() -> Story:
    return Story()


# ---------------------------------------------------------------------------------------------------- correct histories


def test_a_serial_history_passes_every_checker(story: Story) -> None:
    story.do(TRANSFER, [7, 13])
    story.do(("a", 1), 8)
    story.ask(BOTH, [8, 13])
    story.do([("b", -1), ("a", None), ("c", 1), ("b", -1)], [12, 8, 11, 11], "k")
    story.ask([("b", -1), ("a", None), ("c", 1), ("b", -1)], [12, 8, 11, 11], "k")
    story.ask([("a", -5), ("c", 9), ("a", -4)], short(2))
    story.do([("c", 9), ("a", -9)], short(1), "no")
    story.do(("a", 5), 13)
    story.ask([("c", 9), ("a", -9)], short(1), "no")
    story.ask([("d", 1), ("c", -1)], IdempotencyKeyReused(), "k")
    story.ask(("c", 1), IdempotencyKeyReused(), "k")
    story.ask(TRANSFER, Unavailable("a", "it is down"))
    story.ask(TRANSFER, UNKNOWN)
    story.ask(("b", None), 11)
    assert story.findings == story.other_findings == ""


@pytest.mark.parametrize("seen", [[10, 10], [7, 13]])
def test_a_snapshot_during_a_transaction_may_be_on_either_side(story: Story, seen: list[int]) -> None:
    transfer = story.begin(TRANSFER)
    story.ask(BOTH, seen)
    story.store(transfer, [7, 13])
    story.end(transfer, [7, 13])
    assert story.findings == story.other_findings == ""


def test_a_transaction_of_unknown_outcome_may_take_effect_later(story: Story) -> None:
    transfer = story.begin(TRANSFER)
    story.end(transfer, UNKNOWN)
    story.ask(BOTH, [10, 10])
    story.store(transfer, [7, 13])
    story.ask(BOTH, [7, 13])
    assert story.findings == story.other_findings == ""


def test_a_promise_counts_as_its_append(story: Story) -> None:
    transfer = story.begin(TRANSFER)
    story.log.append(story.appends(transfer, [7, 13])["b"])
    story.promise("a")
    story.ask(BOTH, [7, 13])
    assert story.findings == story.other_findings == ""


@pytest.mark.parametrize(("legs", "index"), [(("a", -11), None), ([("b", 11), ("a", -11)], 1)])
def test_a_rejection_may_be_stored_behind_later_events(story: Story, legs: list[Leg] | Leg, index: int | None) -> None:
    rejected = story.begin(legs, "k")
    appends = story.appends(rejected, short(index))
    story.do(("a", 1), 11)
    story.log += appends.values()
    story.end(rejected, short(index))
    assert story.findings == story.other_findings == ""


def test_a_balance_that_returns_fits_either_version(story: Story) -> None:
    snapshot = story.begin(BOTH)
    story.do(TRANSFER, [7, 13])
    story.do(("a", 3), 10)
    story.end(snapshot, [10, 13])
    assert story.findings == ""


def test_a_key_identifies_a_transaction_without_a_command_id(story: Story) -> None:
    story.do(TRANSFER, [7, 13], "k")
    story.ask(BOTH, [7, 13])
    operations = [msgspec.structs.replace(each, command_id=None) for each in story.recorder.history().operations]
    assert check_serializable(story.contents, operations, Balance()) == []


def test_a_rejection_that_is_decided_anew_need_not_be_stored(story: Story) -> None:
    story.ask([("a", -11), ("b", 11)], short(0), "k")
    story.do(("a", 1), 11)
    story.do([("a", -11), ("b", 11)], [0, 21], "k")
    assert "operation 1 (add+add of account/a, account/b): it got" in story.findings
    history = story.recorder.history()
    assert check_serializable(story.contents, history, Balance(), refusals_decided_anew=[Short.code]) == []


# ------------------------------------------------------------------------------------------------------------ atomicity


def test_half_a_transaction_is_found(story: Story) -> None:
    story.log.append(story.appends(story.begin(TRANSFER), [7, 13])["b"])
    finding = "[P24] transaction tx:c1: it is stored at account/b, but not at account/a"
    assert story.findings == finding
    assert finding in story.other_findings
    story.gaps.append(Gap(0, 9, 9, 1))
    assert audit_journal(story.contents) == [], "retention may have removed the other half"


def test_a_promise_that_later_events_have_overtaken_is_found(story: Story) -> None:
    story.log.append(story.appends(story.begin(TRANSFER), [7, 13])["b"])
    story.promise("a")
    story.do(("a", 1), 11)
    assert "but not at account/a" in story.findings
    assert "account/a: it has a promise, but no transaction lacks that append" in story.findings


@pytest.mark.parametrize(
    ("changes", "finding"),
    [
        ({"sequence": 0, "type": ""}, "account/a has 0 events after version 0, not 1 after 0"),
        ({"key": "other"}, "have different descriptions or keys"),
        ({"outcome": encode_outcome(b"", encode(7))}, "its append to account/a does not describe the transaction"),
        ({"metadata": encode(["tx:c1", "add", "", "", "", 1])}, "its stamp at account/a is not later"),
        ({"stream": "account/c"}, "stored at account/c, which is none of its entities"),
    ],
)
def test_an_append_that_contradicts_its_transaction_is_found(
    story: Story, changes: dict[str, Any], finding: str
) -> None:
    appends = story.appends(story.begin(TRANSFER), [7, 13])
    story.log += [appends["b"], msgspec.structs.replace(appends["a"], **changes)]
    assert finding in story.findings


def test_events_of_a_rejected_transaction_are_found(story: Story) -> None:
    appends = story.appends(story.begin([("a", 11), ("b", -11)], "k"), short(1))
    story.log += [appends["b"], msgspec.structs.replace(appends["a"], sequence=1, type="added")]
    assert "it was rejected, but account/a has events of it" in story.findings


# ------------------------------------------------------------------------------------------------------------- outcomes


@pytest.mark.parametrize("error", [Unavailable("a", "x"), HandlerFailed("a", "x"), Overloaded("a", limit=1), short(0)])
def test_a_stored_transaction_whose_caller_was_told_otherwise_is_found(story: Story, error: Exception) -> None:
    transfer = story.begin(TRANSFER)
    story.store(transfer, [7, 13])
    story.end(transfer, error)
    assert "it is stored, but its caller got" in story.findings
    assert "[I] account/a: operation 1" in story.other_findings


@pytest.mark.parametrize(("key", "finding"), [(None, "fit none of the versions"), ("k", "but it is not stored")])
def test_an_answered_transaction_that_is_not_stored_is_found(story: Story, key: str | None, finding: str) -> None:
    story.ask(TRANSFER, [7, 13], key)
    assert finding in story.findings


def test_a_key_that_takes_effect_twice_is_found(story: Story) -> None:
    story.do(TRANSFER, [7, 13], "k")
    story.do(TRANSFER, [4, 16], "k")
    assert "its key has taken effect more than once" in story.findings
    assert "has a second effect" in story.other_findings


def test_a_transaction_that_is_stored_twice_is_found(story: Story) -> None:
    transfer = story.begin(TRANSFER)
    story.store(transfer, [7, 13])
    story.store(transfer, [4, 16])
    assert "it is stored twice at account/a" in story.findings


def test_a_repetition_with_another_result_is_found(story: Story) -> None:
    story.do(TRANSFER, [7, 13], "k")
    story.ask(TRANSFER, [7, 16], "k")
    assert "it got [7, 16], but the journal has [7, 13]" in story.findings
    assert "got a different reply" in story.other_findings


def test_a_key_that_nothing_else_has_used_is_not_reused(story: Story) -> None:
    story.do(TRANSFER, [7, 13], "k")
    story.ask(TRANSFER, IdempotencyKeyReused(), "k")
    assert "no other request is stored with its key" in story.findings


def test_a_stored_reply_that_the_model_forbids_is_found(story: Story) -> None:
    story.do(TRANSFER, [7, 13])
    story.do(TRANSFER, [4, 13])
    assert "[4, 13] is impossible after version 1 of account/b: 13" in story.findings
    assert "atomically(account/a.add(-3), account/b.add(3))" in story.other_findings


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize(
    ("legs", "index"),
    [(TRANSFER, 0), ([("a", -11), ("b", -11)], 1), ([("a", 5), ("a", -11)], 1)],
    ids=["without a cause", "after a call that fails first", "without the earlier call's effect"],
)
def test_a_false_rejection_is_found(story: Story, legs: list[Leg], index: int, key: str | None) -> None:
    (story.ask if key is None else story.do)(legs, short(index), key)
    assert "at account/a, and its results there" in story.findings


# ---------------------------------------------------------------------------------------------------------------- order


@pytest.mark.verifies("P24")
def test_a_snapshot_of_half_a_transaction_is_found_although_each_entity_is_linearizable(story: Story) -> None:
    transfer = story.begin(TRANSFER)
    story.ask(BOTH, [10, 13])
    story.store(transfer, [7, 13])
    story.end(transfer, [7, 13])
    assert "no serial order exists" in story.findings
    assert "read version 0 of account/a before operation 1" in story.findings
    assert "wrote version 1 of account/b, which was seen by operation 2" in story.findings
    assert story.other_findings == ""


def test_two_queries_that_see_half_a_transaction_are_found(story: Story) -> None:
    transfer = story.begin(TRANSFER)
    story.ask(("b", None), 13)
    story.ask(("a", None), 10)
    story.store(transfer, [7, 13])
    assert "operation 2 (look of account/b) ended before the start of operation 3" in story.findings


def test_a_stale_snapshot_is_found(story: Story) -> None:
    story.do(TRANSFER, [7, 13])
    story.ask(BOTH, [10, 10])
    assert "[10], fit none of the versions 1 to 1" in story.findings


def test_transactions_in_opposite_orders_are_found(story: Story) -> None:
    one, other = story.begin(TRANSFER), story.begin(TRANSFER)
    first, second = story.appends(one, [7, 16], b=1), story.appends(other, [4, 13], a=1)
    story.log += [second["b"], first["b"], first["a"], second["a"]]
    assert story.findings.startswith("[P24] the order: no serial order exists")


def test_write_skew_is_found(story: Story) -> None:
    one, other = story.begin([("a", None), ("b", -1)]), story.begin([("b", None), ("a", -1)])
    first, second = story.appends(one, [10, 9]), story.appends(other, [10, 9])
    story.log += [first["a"], second["b"], first["b"], second["a"]]
    assert story.findings.startswith("[P24] the order: no serial order exists")


def test_snapshots_that_disagree_on_the_order_of_two_commands_are_found(story: Story) -> None:
    one, other = story.begin(BOTH), story.begin(BOTH)
    for number in story.begin(("a", 1)), story.begin(("b", 1)):
        story.store(number, 11)
    story.end(one, [11, 10])
    story.end(other, [10, 11])
    assert story.findings.startswith("[P24] the order: no serial order exists")


def test_a_rejection_that_was_true_at_no_single_point_is_found(story: Story) -> None:
    transfer = story.begin([("a", 5), ("b", 5)])
    story.ask([("a", -15), ("b", -15)], short(1))
    story.store(transfer, [15, 15])
    assert story.findings.startswith("[P24] the order: no serial order exists")


def test_a_write_before_one_that_had_ended_earlier_is_found(story: Story) -> None:
    first = story.begin(TRANSFER)
    story.end(first, [8, 13])
    story.do(("a", 1), 11)
    story.store(first, [8, 13])
    assert "ended before the start of operation 2" in story.findings


# ---------------------------------------------------------------------------------------------------------------- files


def test_transactions_are_written_and_read_as_lines(story: Story) -> None:
    story.do(TRANSFER, [7, 13])
    story.ask([("a", -8), ("b", 8)], short(0))
    history = story.recorder.history()
    assert History.from_lines(history.lines()) == history


@pytest.mark.parametrize(
    "changes",
    [
        {"arguments": ()},
        {"arguments": (["account/a", "add"],)},
        {"value": [7]},
        {"value": 7},
        {"outcome": Outcome.REJECTED, "value": {"code": "short"}},
        {"outcome": Outcome.REJECTED, "value": {"code": "short", "call_index": 2}},
    ],
)
def test_a_malformed_transaction_is_refused_with_its_line(story: Story, changes: dict[str, Any]) -> None:
    story.do(TRANSFER, [7, 13])
    history = History((msgspec.structs.replace(story.recorder.history().operations[0], **changes),))
    with pytest.raises(HistoryError, match=r"line 2 .*transaction"):
        History.from_lines(history.lines())
