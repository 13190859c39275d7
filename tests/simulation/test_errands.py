"""The checker of messages and reminders says what is wrong, and nothing where all is as it should be."""

import msgspec
import pytest

from actorkit.journal.protocols import Recorded
from actorkit.journal.records import RefusedCall
from actorkit.persistence.records import StoredCall, encode_stored_call
from actorkit.testing.checkers import Recorder
from tests.simulation.errands import Line, check_errands


def stream(id: str, *lines: Line) -> tuple[str, list[Recorded]]:
    """One line every microsecond."""
    return f"porter/{id}", [
        Recorded(0, n, f"porter/{id}", n, "line", 1, msgspec.msgpack.encode(line), n, 1, b"", None, None)
        for n, line in enumerate(lines, 1)
    ]


def told(number: int, kind: str = "") -> Line:
    return Line("told", "b", number, kind)


def heard(number: int, kind: str = "") -> Line:
    return Line("heard", "a", number, kind)


def planned(number: int, at_us: int = 0, kind: str = "") -> Line:
    return Line("planned", "eat", number, kind, at_us)


def rang(number: int) -> Line:
    return Line("rang", "eat", number)


DROPPED = Line("dropped", "eat")


def found(a: list[Line], b: list[Line], *refused: int, silent: dict[int, str] | None = None) -> list[str]:
    recorder = Recorder()
    for number, outcome in (silent or {}).items():
        asked = recorder.invoke("client", "porter/a", "tell_in_silence", ("b", number), at_us=0)
        if outcome == "replied":
            recorder.replied(asked, None, at_us=1)
        elif outcome == "not executed":
            recorder.not_executed(asked, "no", at_us=1)
    calls = [encode_stored_call(StoredCall("porter/b", "hear", msgspec.msgpack.encode({"number": n}))) for n in refused]
    listed = [RefusedCall(id, "porter/a", "porter/b", call, b"", 0) for id, call in enumerate(calls)]
    violations = check_errands(dict([stream("a", *a), stream("b", *b)]), listed, recorder.history().operations)
    return [f"{each.subject}: {each.what}" for each in violations]


def test_nothing_is_said_of_what_is_right() -> None:
    sent = [
        told(1),
        told(2, "refused"),
        planned(3, 4),
        rang(3),
        planned(4),
        planned(5),
        DROPPED,
        planned(6, 0, "refused"),
    ]
    assert (
        found(sent, [heard(1), heard(9, "silent")], 2, 6, silent={9: "replied", 8: "unknown", 7: "not executed"}) == []
    )


@pytest.mark.parametrize(
    ("a", "b", "refused", "what"),
    [
        ([told(1), told(2)], [heard(2)], [], "porter/a: porter/b has heard [2], and was told [1, 2]"),
        ([told(1)], [heard(1), heard(1)], [], "porter/a: porter/b has heard [1, 1], and was told [1]"),
        ([told(1), told(2)], [heard(2), heard(1)], [], "porter/a: porter/b has heard [2, 1], and was told [1, 2]"),
        ([told(1, "refused")], [], [], "porter/a: the refusal of 1 is nowhere to be found"),
        ([told(1, "refused")], [], [1, 1], "porter/a: 1 was refused 2 times"),
        ([planned(1)], [], [], "porter/a: eat 1 has never come due"),
        ([planned(1, 0, "refused")], [], [], "porter/a: eat 1 has never come due"),
        ([planned(1, 0, "for another")], [], [], "porter/a: eat 1 has never come due"),
        ([planned(1), rang(1), rang(1)], [], [], "porter/a: eat 1 rang in event 3; planned was nothing"),
        ([planned(1), DROPPED, rang(1)], [], [], "porter/a: eat 1 rang in event 3; planned was nothing"),
        ([planned(1), planned(2), rang(1)], [], [], "porter/a: eat 1 rang in event 3; planned was 2"),
        ([], [heard(1, "for another")] * 2, [], "unannounced messages: 1 was heard 2 times"),
        ([planned(1, 5), rang(1)], [], [], "porter/a: eat 1 rang 3 µs too early"),
    ],
)
def test_what_went_wrong_is_named(a: list[Line], b: list[Line], refused: list[int], what: str) -> None:
    assert found(a, b, *refused) == [what]


@pytest.mark.parametrize(("outcome", "times"), [("replied", 0), ("unknown", 2), ("not executed", 1)])
def test_what_its_sender_was_told_of_a_message_is_true(outcome: str, times: int) -> None:
    [what] = found([], [heard(9, "silent")] * times, silent={9: outcome})
    assert what.startswith(f"unannounced messages: 9 was heard {times} times")
