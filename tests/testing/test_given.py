"""given/when/then: what it runs as production does, and what it says when an expectation does not hold."""

import re
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from actorkit import PersistentActor, State, applies, command, field
from actorkit.errors import DeclarationError, Rejected, UndecodableEvent
from actorkit.testing import given, to
from actorkit.testing.given import START_US
from examples.capacity_service.domain import InsufficientCapacity, PoolCreated, Released, Reserved
from examples.capacity_service.entity import Pool
from tests.testing.actors import Added, Counted, Hall, HallState, Removed, Renamed, SoldOut, Ticket, Wrong, WrongState

HALL = given(Hall, Added(["a", "b", "c"]))


def failing(broken: pytest.ExceptionInfo[AssertionError]) -> str:
    return str(broken.value)


# ---------------------------------------------------------------------------------------------------------- sentences


def test_a_command_emits_and_replies() -> None:
    outcome = HALL.when(lambda hall: hall.take(2))
    outcome.emits(Removed("a"), Removed("b")).replies(["a", "b"]).replies(lambda seats: len(seats) == 2)
    outcome.emits(Removed, Removed("b")).state(lambda state: state.free == ["c"]).state_equals(HallState(["c"]))
    assert outcome.events == (Removed("a"), Removed("b"))
    assert outcome.reply == ["a", "b"]
    assert outcome.state_after.free == ["c"]


def test_a_refusal_is_told_by_class_code_reason_and_details() -> None:
    outcome = given(Hall).when(lambda hall: hall.take(3))
    outcome.rejects(SoldOut).rejects(SoldOut, asked=3).rejects("tests.testing.sold-out").rejects("no seat")
    assert outcome.rejection.details == {"asked": 3}


def test_a_refusal_after_emitting_keeps_nothing() -> None:
    outcome = HALL.when(lambda hall: hall.refuse_late()).rejects("after all").state(lambda s: s.free == ["a", "b", "c"])
    outcome.and_when(lambda hall: hall.seats()).replies(["a", "b", "c"]).emits_nothing()


def test_steps_follow_each_other_and_a_sentence_can_go_on_in_several_ways() -> None:
    one = HALL.when(lambda hall: hall.take(3)).and_when(lambda hall: hall.take()).rejects(SoldOut)
    one.and_when(lambda hall: hall.add(seats=["d"])).replies(1).and_when(lambda hall: hall.take()).replies(["d"])
    HALL.when(lambda hall: hall.seats()).replies(["a", "b", "c"])


def test_events_of_the_past_that_are_only_applied_are_a_history_too() -> None:
    given(Hall, Renamed("Aula")).when(lambda hall: hall.seats()).state(lambda state: state.name == "Aula")


def test_a_failure_is_no_refusal_and_keeps_nothing() -> None:
    outcome = HALL.when(lambda hall: hall.fail()).fails(LookupError, "key")
    outcome.and_when(lambda hall: hall.seats()).replies(["a", "b", "c"])


def test_time_and_ids_are_as_the_test_says() -> None:
    outcome = given(Hall).when(lambda hall: hall.token()).replies((f"{1:032x}", f"{2:032x}", START_US, None))
    outcome = outcome.later(1.5).and_when(lambda hall: hall.token())
    outcome.replies((f"{3:032x}", f"{4:032x}", START_US + 1_500_000, None))
    keyed = given(Hall).with_ids("r1").at(5).when(lambda hall: hall.token.options(idempotency_key="k")())
    keyed.replies(("r1", f"{1:032x}", 5, "k"))


def test_an_entitys_time_never_decreases() -> None:
    given(Hall, Added(["a"]), at=1000).at(10).when(lambda hall: hall.token()).replies(lambda reply: reply[2] == 1000)


def test_the_id_of_the_entity() -> None:
    given(Ticket, id="t").when(lambda ticket: ticket.send_to_itself()).sends(to(Ticket, "t").got("a", "h"))


def test_what_is_published() -> None:
    outcome = HALL.when(lambda hall: hall.take(1)).publishes(Hall.left, 2).publishes(Hall.left, lambda left: left == 2)
    outcome.and_when(lambda hall: hall.take(2)).publishes(Hall.left, None)
    with pytest.raises(AssertionError, match=r"left:\s+expected  5\s+actual    2"):
        outcome.publishes(Hall.left, 5)


def test_what_cannot_be_published_is_the_commands_failure() -> None:
    given(Wrong).when(lambda wrong: wrong.keep("abc")).publishes(Wrong.longest, 3)
    given(Wrong).when(lambda wrong: wrong.keep("unspeakable")).fails(ValueError, "cannot be shown")


# ------------------------------------------------------------------------------------------------------------ reminders

MINUTE = timedelta(minutes=1)
NEW_YEAR = datetime(2026, 1, 1, tzinfo=UTC)


def test_reminders_are_noted_and_come_due_when_the_test_says() -> None:
    outcome = HALL.when(lambda hall: hall.take(2)).forgets("other").reminds("give back")
    outcome.reminds("give back", lambda hall: hall.add(seats=["a", "b"]), after=MINUTE)
    outcome.reminds("give back", call=lambda hall: hall.add(seats=["a", "b"]), at=NEW_YEAR + MINUTE)
    due = outcome.and_when_due("give back").emits(Added(["a", "b"])).replies(3)
    due.and_when(lambda hall: hall.token()).replies(lambda reply: reply[2] == START_US + 60_000_000)
    with pytest.raises(AssertionError, match=r"tests\.hall/id .*no reminder 'give back'.*: none"):
        due.and_when_due("give back")


def test_a_reminder_that_is_late_finds_the_time_that_it_is() -> None:
    late = HALL.when(lambda hall: hall.take()).later(3600).and_when_due("give back")
    late.and_when(lambda hall: hall.token()).replies(lambda reply: reply[2] == START_US + 3_600_000_000)


def test_a_command_may_be_reminded_of_itself_and_needs_no_events_for_that() -> None:
    beating = HALL.when(lambda hall: hall.beat()).emits_nothing().replies(1)
    beating = beating.and_when_due("beat").replies(2).and_when_due("beat").replies(3).emits_nothing()
    beating.and_when(lambda hall: hall.token()).replies(lambda reply: reply[2] == START_US + 10_000_000)
    with pytest.raises(AssertionError, match=r"^tests\.hall/id \(after 1 event\), beat\(\):"):
        beating.replies(4)


def test_a_refused_command_sets_no_reminder_and_a_reminder_that_is_refused_is_over() -> None:
    assert HALL.when(lambda hall: hall.refuse_late()).rejects("no").setting.reminders == {}
    refusing = HALL.when(lambda hall: hall.refuse_when_due()).reminds("refuse", after=timedelta(0))
    refusing = refusing.and_when_due("refuse").rejects("no")
    assert refusing.setting.reminders == {}


def test_a_reminder_whose_command_fails_stays_and_one_for_others_is_sent_to_them() -> None:
    closing = HALL.when(lambda hall: hall.close_at(NEW_YEAR + MINUTE))
    closing.reminds("tell", lambda _: to(Ticket, "t").got("x", "id"), after=MINUTE)
    closing.and_when_due("close").fails(LookupError).and_when_due("close").fails(LookupError)
    with pytest.raises(AssertionError, match=r"'tell' .*tests\.hall/id .*message .*tests\.ticket/t"):
        closing.and_when_due("tell")


def test_messages_of_reminders() -> None:
    outcome = HALL.when(lambda hall: hall.take())
    there = r".*:\n +'give back' at 2026-01-01 00:01:00\+00:00: add\(\['a'\]\)\n +'other': cancelled\n"
    for wrong, expected in (
        (lambda: outcome.reminds("give back", after=2 * MINUTE), "'give back' at 2026-01-01 00:02:00.00:00"),
        (lambda: outcome.reminds("give back", lambda hall: hall.fail()), r"'give back': fail\(\)"),
        (lambda: outcome.reminds("other"), "'other'"),
    ):
        with pytest.raises(AssertionError, match=rf"expected the reminder:\n +{expected}\n +{there}"):
            wrong()
    with pytest.raises(AssertionError, match=f"'give back' to be cancelled{there}"):
        outcome.forgets("give back")
    with pytest.raises(AssertionError, match=r":\n +none"):
        HALL.when(lambda hall: hall.seats()).forgets("other")


# ------------------------------------------------------------------------------------------------------ other entities


def test_messages_to_others_are_told_in_order() -> None:
    outcome = given(Ticket).when(lambda ticket: ticket.buy("h", ["u"])).emits_nothing()
    outcome.sends(to(Ticket, "u").got("waits", "h"), to(Hall, "h").take())
    outcome.and_when(lambda ticket: ticket.got("a7", "h")).emits(Removed("a7")).sends_nothing()
    HALL.when(lambda hall: hall.take()).sends_nothing()


def test_what_is_said_of_other_messages() -> None:
    outcome = given(Ticket).when(lambda ticket: ticket.buy("h", []))
    for wrong in (to(Hall, "h").take(2), to(Hall, "other").take(), to(Hall, "h").add(seats=[])):
        with pytest.raises(
            AssertionError, match=r"expected messages:\n +1\. .*\n +sent:\n +1\. take\(1\) to tests\.hall/h"
        ):
            outcome.sends(wrong)
    with pytest.raises(AssertionError, match=r"expected messages:\n +nothing\n +sent:\n +1\. take"):
        outcome.sends_nothing()
    with pytest.raises(TypeError, match=r"one call .* as in to\(Wallet, .bob.\)\.deposit\(5\)"):
        outcome.sends(to(Hall, "h").take)  # type: ignore[arg-type]


def test_a_call_that_is_made_and_not_used_is_a_failure() -> None:
    given(Ticket).when(lambda ticket: ticket.forget_to_send()).fails(RuntimeError, "never sent")


def test_a_handler_makes_what_it_sends() -> None:
    Ticket.borrowed = to(Hall, "h").take()
    outcome = given(Ticket).when(lambda ticket: ticket.send_what_it_has_not_made())
    with pytest.raises(AssertionError, match=r"take .*tests\.hall/h.*self\.get"):
        outcome.sends_nothing()


# ----------------------------------------------------------------------------------------------------------- mistakes


def test_a_state_that_is_changed_without_an_event_is_found() -> None:
    with pytest.raises(AssertionError) as broken:
        given(Wrong).when(lambda wrong: wrong.assign())
    assert "memory differs" in failing(broken)
    assert "count\n        the events give  0\n        in memory is     7" in failing(broken)
    for call in (
        lambda wrong: wrong.assign_and_emit(),
        lambda wrong: wrong.assigning_query(),
        lambda wrong: wrong.assign_and_refuse(),
    ):
        with pytest.raises(AssertionError, match="memory differs"):
            given(Wrong).when(call)
    given(Wrong).when(lambda wrong: wrong.assign_and_refuse_after_emitting()).rejects("memory is thrown away")


def test_an_apply_method_that_looks_elsewhere_is_found_and_the_event_named() -> None:
    with pytest.raises(AssertionError) as broken:
        given(Wrong).when(lambda wrong: wrong.keep_many()).and_when(lambda wrong: wrong.count())
    assert "event 4 ('tests.counted') twice" in failing(broken)
    assert re.search("WrongState .*deterministic", failing(broken))


def test_sets_in_another_order_are_the_same_state() -> None:
    given(Wrong).when(lambda wrong: wrong.keep_many()).state_equals(WrongState(0, {"a", "b", "c"}))


def test_a_state_that_no_snapshot_can_hold_is_found() -> None:
    with pytest.raises(AssertionError, match=r"snapshots .*\$\.count"):
        given(Wrong).when(lambda wrong: wrong.break_state())


class Tallies(State):
    counts: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    total: int = 0

    @applies(Counted)
    def counted(self, event: Counted) -> None:
        self.counts["all"] += 1
        self.total += event.number


class Tally(PersistentActor[Tallies, Counted], name="tests.tally"):
    @command
    def count(self, number: int) -> None:
        self.emit(Counted(number))


def test_a_state_of_which_no_snapshot_is_kept_is_a_warning_that_names_the_field() -> None:
    with pytest.warns(UserWarning, match=r"Tallies: counts is defaultdict.*not a defaultdict") as warned:
        tally = given(Tally).when(lambda tally: tally.count(2**62)).emits(Counted)
    assert warned[0].filename == __file__
    with pytest.warns(UserWarning, match="counts"), pytest.raises(AssertionError, match=r"total .*encoded"):
        tally.and_when(lambda tally: tally.count(2**62)).and_when(lambda tally: tally.count(2**63))


def test_what_production_would_refuse_is_refused() -> None:
    given(Wrong).when(lambda wrong: wrong.wrong_reply()).fails(TypeError, "the reply")
    given(Wrong).when(lambda wrong: wrong.emitting()).fails(RuntimeError, "is not a command")
    given(Wrong).when(lambda wrong: wrong.undeclared()).fails(DeclarationError, "which it does not declare")
    given(Pool, PoolCreated(3)).when(lambda pool: pool.reserve(1, "a" * 3)).emits(Reserved)


def test_a_refusal_whose_details_cannot_travel_is_a_failure() -> None:
    HALL.when(lambda hall: hall.refuse_with_what_cannot_travel()).fails(TypeError)


def test_after_its_handler_has_ended_an_actor_can_do_nothing() -> None:
    HALL.when(lambda hall: hall.let_out()).emits_nothing()
    for late in (lambda: Hall.escaped.emit(Removed("a")), lambda: Hall.escaped.context.now_us):
        with pytest.raises(RuntimeError, match=r"handler of tests\.hall/id"):
            late()
    Hall.escaped = None


def test_arguments_that_do_not_fit_are_refused_before_anything_runs() -> None:
    with pytest.raises(
        TypeError, match=r"^Hall\.take: .* in the argument `at_most`\nFrom the call to 'tests.hall/id'$"
    ):
        given(Hall).when(lambda hall: hall.take("two"))  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"^Hall\.add: "):
        given(Hall).when(lambda hall: hall.add())  # type: ignore[call-arg]


@pytest.mark.parametrize("call", [lambda hall: hall, lambda hall: None, lambda hall: hall.take])
def test_a_lambda_that_makes_no_call_is_refused(call: Any) -> None:
    with pytest.raises(TypeError, match=r"one call .*lambda hall: hall\.add"):
        given(Hall).when(call)


def test_a_coroutine_of_ones_own_is_refused() -> None:
    async def both(hall: Hall) -> None:
        await hall.take()
        await hall.take()

    with pytest.raises(TypeError, match="one call"):
        given(Hall).when(both)


def test_a_history_that_cannot_be_is_refused() -> None:
    with pytest.raises(UndecodableEvent, match=r"event 1 of tests\.hall/id"):
        given(Hall, Removed("a"))
    with pytest.raises(DeclarationError, match=r"PoolCreated .*declared events"):
        given(Hall, PoolCreated(3))
    with pytest.raises(DeclarationError, match="not an event"):
        given(Hall, Added)  # type: ignore[arg-type]


# ----------------------------------------------------------------------------------------------------------- messages

POOL = given(Pool, PoolCreated(10))


def test_the_message_shows_expected_and_emitted_events_and_where_they_differ() -> None:
    with pytest.raises(AssertionError) as broken:
        POOL.when(lambda pool: pool.reserve(3, "a")).emits(Reserved("a", 3))
    assert failing(broken).startswith(
        "pool/id (after 1 event), reserve(3, 'a', ()):\n"
        "    expected:\n"
        "        1. Reserved(part='a', quantity=3, forget_before_us=0, confirmed=UNSET, slots=UNSET)\n"
        "    emitted:\n"
        "        1. Reserved(part='a', quantity=3, forget_before_us=1767139200000000, confirmed=UNSET, slots=UNSET)\n"
        "    event 1 differs in:\n"
        "        forget_before_us\n"
        "            expected  0\n"
        "            emitted   1767139200000000\n"
        "  the state afterwards:\n"
        "    version = 2\n"
    )


def test_messages_of_events_that_are_missing_or_too_many() -> None:
    with pytest.raises(AssertionError, match=r"expected:\n +1\. any Released\n +emitted:\n +1\. Reserved"):
        POOL.when(lambda pool: pool.reserve(3, "a")).emits(Released)
    with pytest.raises(AssertionError, match=r"expected:\n +nothing\n +emitted:\n +1\. Reserved"):
        POOL.when(lambda pool: pool.reserve(3, "a")).emits_nothing()
    with pytest.raises(AssertionError, match=r"Added.*PoolChanged.*PoolCreated.*Released.*Reserved"):
        POOL.when(lambda pool: pool.reserve(3, "a")).emits(Added)  # type: ignore[arg-type]


def test_messages_of_replies_refusals_and_states() -> None:
    reserved = POOL.when(lambda pool: pool.reserve(3, "a"))
    refused = POOL.when(lambda pool: pool.reserve(30, "a"))
    with pytest.raises(
        AssertionError, match=r"(?s)was rejected:.*InsufficientCapacity \(code 'insufficient-capacity'\)"
    ):
        refused.emits(Reserved)
    with pytest.raises(AssertionError, match=r"expected a rejection.*succeeded:\s+emitted:\s+1\. Reserved"):
        reserved.rejects(InsufficientCapacity)
    with pytest.raises(AssertionError, match=r"rejection .*'sold out'.*another"):
        refused.rejects("sold out")
    with pytest.raises(AssertionError, match=r"\['remaining'\]\s+expected  9\s+actual    10"):
        refused.rejects(InsufficientCapacity, remaining=9)
    with pytest.raises(AssertionError, match=r"(?s)the reply .*:\s+ReserveAnswer\(.*state afterwards:"):
        reserved.replies(lambda answer: answer.remaining == 8)
    with pytest.raises(AssertionError, match=r"remaining\s+expected reply  8\s+actual reply    7"):
        reserved.replies(type(reserved.reply)("id~a", "id", 3, 8, 2))
    with pytest.raises(AssertionError, match=r"the state .*expected:\s+version = 2\s+capacity = 10"):
        reserved.state(lambda state: state.capacity == 11)
    with pytest.raises(AssertionError, match=r"reservations\['a'\]\s+expected  \(absent\)\s+actual    Reservation"):
        reserved.state_equals(type(reserved.state_after)(version=2, capacity=10, reserved=3))


def test_messages_of_failures() -> None:
    failed = HALL.when(lambda hall: hall.fail())
    with pytest.raises(AssertionError, match=r"LookupError\('lost the key'\).*HandlerFailed"):
        failed.emits_nothing()
    with pytest.raises(AssertionError, match=r"rejection.*handler raised"):
        failed.rejects(SoldOut)
    with pytest.raises(AssertionError, match=r"expected ValueError.*LookupError") as broken:
        failed.fails(ValueError)
    assert isinstance(broken.value.__cause__, LookupError)
    with pytest.raises(AssertionError, match=r"ValueError.*did not"):
        HALL.when(lambda hall: hall.seats()).fails(ValueError)


def test_a_refusal_or_failure_that_nobody_expected_does_not_pass_unnoticed() -> None:
    with pytest.raises(AssertionError, match="was rejected") as broken:
        given(Hall).when(lambda hall: hall.take()).and_when(lambda hall: hall.seats())
    assert isinstance(broken.value.__cause__, Rejected)
    with pytest.raises(AssertionError, match="handler raised"):
        HALL.when(lambda hall: hall.fail()).and_when_due("x")


def test_long_values_are_cut() -> None:
    with pytest.raises(AssertionError, match=r"\.\.\. \(\d{4} characters\)"):
        given(Hall, Added(["x" * 4000])).when(lambda hall: hall.seats()).replies([])
