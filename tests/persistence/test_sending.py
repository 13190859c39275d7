"""Promise P14: what a command sends or is reminded of is stored with its events or not at all, and acts once."""

import asyncio
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, ClassVar

import pytest

from actorkit import HandlerFailed, Overloaded, PersistentActor, Rejected, command, query
from actorkit.errors import JournalUnavailable
from actorkit.journal.protocols import Append
from actorkit.journal.records import ANY, Appended, AppendResult, Reminder, Sending
from actorkit.persistence.records import decode_outcome, decode_stored_call
from tests.persistence.actors import Account, AccountState, Broke, Noted
from tests.persistence.kit import Nodes, ScriptedJournal, outcome, sent, turns
from tests.persistence.reaching import Caller, Step, Steps, heard


class Receiver(PersistentActor[AccountState, Noted], name="sending.receiver"):
    """Handles each message in the way that it names."""

    broken: ClassVar[set[str]] = set()
    """Handlers of these notes fail."""
    runs: ClassVar[list[str]] = []

    @command
    def take(self, note: str, how: str = "") -> None:
        self.runs.append(note)
        if note in self.broken:
            raise ZeroDivisionError("a defect")
        if how == "refuse":
            raise Broke("no", note=note)
        if how == "pass on":
            self.send(self.get(Account, "next").note(note))
        if how != "without an event":
            self.emit(Noted(note))
        if how == "refuse after emit":
            raise Broke("after all not", note=note)

    @query
    def notes(self) -> list[str]:
        return self.state.notes


class Sender(PersistentActor[Steps, Step], name="sending.sender"):
    """Does in one command what a test tells it to."""

    does: ClassVar[Callable[[Any], object]]

    @command
    def do(self) -> None:
        Sender.does(self)

    @query
    def look(self) -> None:
        Sender.does(self)

    @command
    def step(self, name: str = "later") -> None:
        self.emit(Step(name))

    @query
    def steps(self) -> list[str]:
        return self.state.names

    @command
    def send_all(self, notes: list[tuple[str, str]], to: str = "r") -> None:
        for note, how in notes:
            self.send(self.get(Receiver, to).take(note, how))


@pytest.fixture(autouse=True)
def _nothing_is_broken() -> None:
    Receiver.broken.clear()
    Receiver.runs.clear()


async def received(system: Any, count: int, id: str = "r") -> list[str]:
    """What the receiver has noted, once it is so much."""
    for _ in range(20_000):
        notes: list[str] = await system.get(Receiver, id).notes()
        if len(notes) >= count:
            return notes
        await asyncio.sleep(0.01)
    raise AssertionError(f"only {notes} has come")


# ------------------------------------------------------------------------------------------------------- what is stored


@pytest.mark.verifies("P14")
async def test_events_messages_and_reminders_of_one_command_are_one_append(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, entities=[Account])

    def does(self: Any) -> None:
        self.send(self.get(Account, "a").put(1))
        self.emit(Step("1"), Step("2"))
        self.remind("soon", self.step(), after=timedelta(seconds=5))
        self.send(self.get(Account, "b").put(2))
        self.remind("soon", self.step(), after=timedelta(seconds=10))
        self.forget("never")

    Sender.does = does
    journal.hold()
    done = asyncio.ensure_future(system.get(Sender, "s").do())
    await asyncio.sleep(0.1)
    [[append]] = journal.appends
    assert [event.type for event in append.events] == ["tests.step"] * 2
    assert [sending.target for sending in append.sends] == ["account/a", "account/b"]
    assert [(reminder.name, reminder.at_us) for reminder in append.reminders] == [
        ("soon", append.time_us + 10_000_000),
        ("never", 0),
    ]
    call = decode_stored_call(append.sends[1].call)
    assert (call.target, call.handler) == ("account/b", "put")
    journal.let_go()
    await done


@pytest.mark.thorough
@pytest.mark.verifies("P3")
@pytest.mark.parametrize("how", ["its key", "its command id"])
@pytest.mark.parametrize("what", ["message", "reminder"])
async def test_a_command_that_only_sends_or_reminds_acts_once_like_one_with_events(
    nodes: Nodes, what: str, how: str
) -> None:
    journal = nodes.journal()
    # Other tests have classes of that name, too, which may still be there.
    system = await nodes.start(journal, entities=[Account])

    def does(self: Any) -> None:
        if what == "message":
            self.send(self.get(Account, "a").put(1))
        else:
            self.remind(self.context.new_id(), self.step(), after=timedelta(0))

    Sender.does = does
    sender = system.get(Sender, "s")
    for attempt in (1, 2):
        if how == "its key":
            await sender.do.options(idempotency_key="k")()
        else:
            await sent(system, sender.do(), command_id="c", attempt=attempt)
    await asyncio.sleep(30)
    assert await system.get(Account, "a").balance() == (1 if what == "message" else 0)
    assert await sender.steps() == ([] if what == "message" else ["later"])
    assert (await system.state_at(Sender, "s", version=1)).state.names == []
    async with nodes.running(ScriptedJournal(journal.inner)) as fresh:
        await system.stop()
        assert await fresh.get(Sender, "s").steps() == ([] if what == "message" else ["later"])


def unused(self: Any) -> None:
    self.emit(Step("x"))
    self.get(Account, "a").put(1)


def refuse_if(condition: object) -> None:
    if condition:
        raise Rejected("a call is no answer, so this must not be what the caller hears")


def unused_own(self: Any) -> None:
    self.step()


def unused_with_options(self: Any) -> None:
    self.get(Account, "a").put.options(deadline_s=1)(1)


@pytest.mark.parametrize("does", [unused, unused_own, unused_with_options])
@pytest.mark.parametrize("how", ["do", "look"])
async def test_a_call_that_was_made_and_not_used_fails_the_turn_and_says_so(
    nodes: Nodes, does: Callable[[Any], None], how: str
) -> None:
    system = await nodes.start()
    Sender.does = does
    failed = await outcome(getattr(system.get(Sender, "s"), how)())
    assert isinstance(failed, HandlerFailed)
    if how == "do" or does is not unused:
        assert "never sent" in str(failed.__cause__)
    assert await system.get(Sender, "s").steps() == []
    assert await system.get(Account, "a").balance() == 0


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("does", "error"),
    [
        (lambda self: self.send(self.get(Account, "a").balance()), "is a query"),
        (lambda self: refuse_if(self.steps()), "is a query"),
        (lambda self: refuse_if(self.step()), "not its reply"),
        (lambda self: self.emit(Step), "emits <class"),
        (lambda self: self.get(Account, "a").put(1, idempotency_key="k"), "put.options(idempotency_key=...)"),
        (lambda self: self.send(self.get(Account, "a").put.options(idempotency_key="k")(1)), "idempotency key"),
        (lambda self: self.send(self.get(Account, "a").put.options(deadline_s=1)(1)), "no deadline"),
        (lambda self: self.send(self.get(Account, "a").put), "call of a command"),
        (lambda self: self.send(None), "call of a command"),
        (lambda self: self.send(self.get(Account, "a").put("1")), "in the argument `amount`"),
        (lambda self: self.get(Account, "a").unheard_of(), "has only its commands and queries"),
        (lambda self: self.get(Account, "").put(1), "1 to 256"),
        (lambda self: self.get(Account, "a").put.begin(1), "cannot wait"),
        (lambda self: self.remind("", self.step(), after=timedelta(1)), "1 to 256"),
        (lambda self: self.remind("x" * 257, self.step(), after=timedelta(1)), "1 to 256"),
        (lambda self: self.remind("x", self.step()), "either after="),
        (lambda self: self.remind("x", self.step(), after=timedelta(1), at=datetime.now(UTC)), "either after="),
        (lambda self: self.remind("x", self.step(), at=datetime(2030, 1, 1)), "time zone"),  # noqa: DTZ001
    ],
)
async def test_what_cannot_be_sent_fails_the_command_with_the_reason(
    nodes: Nodes, does: Callable[[Any], None], error: str
) -> None:
    system = await nodes.start()
    Sender.does = does
    failed = await outcome(system.get(Sender, "s").do())
    assert isinstance(failed, HandlerFailed)
    assert error in str(failed.__cause__)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "does",
    [
        lambda self: self.emit(Step("in a query")),
        lambda self: self.send(self.get(Account, "a").put(1)),
        lambda self: self.remind("x", self.step(), after=timedelta(0)),
        lambda self: self.forget("x"),
    ],
)
async def test_only_commands_decide(nodes: Nodes, does: Callable[[Any], None]) -> None:
    system = await nodes.start()
    Sender.does = does
    failed = await outcome(system.get(Sender, "s").look())
    assert isinstance(failed, HandlerFailed)
    assert isinstance(failed.__cause__, RuntimeError)
    assert "Sender.look" in str(failed.__cause__)
    await asyncio.sleep(30)
    assert await system.get(Sender, "s").steps() == []
    assert await system.get(Account, "a").balance() == 0


# ------------------------------------------------------------------------------------------------------------- messages


@pytest.mark.verifies("P14")
async def test_messages_of_one_sender_to_one_receiver_are_handled_in_order_however_many_there_are(nodes: Nodes) -> None:
    """More than travel together, from commands that overlap."""
    system = await nodes.start()
    sender = system.get(Sender, "s")
    notes = [f"{number}" for number in range(500)]
    ways = ["", "without an event", "pass on"]
    messages = [(note, ways[number % 3]) for number, note in enumerate(notes)]
    await asyncio.gather(*(sender.send_all(messages[first : first + 7]) for first in range(0, 500, 7)))
    with_event = [note for note, how in messages if how != "without an event"]
    assert await received(system, len(with_event)) == with_event
    await asyncio.sleep(30)
    assert Receiver.runs == notes
    assert await system.get(Account, "next").notes() == [note for note, how in messages if how == "pass on"]


@pytest.mark.thorough
@pytest.mark.verifies("P14")
@pytest.mark.parametrize("how", ["refuse", "refuse after emit"])
@pytest.mark.parametrize("at", [0, 2, 4])
async def test_a_message_that_is_refused_is_listed_and_the_others_go_on_at_once(
    nodes: Nodes, how: str, at: int
) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    messages = [(f"{number}", how if number == at else "") for number in range(5)]
    begun_s = asyncio.get_running_loop().time()
    await system.get(Sender, "s").send_all(messages)
    assert await received(system, 4) == [f"{number}" for number in range(5) if number != at]
    assert asyncio.get_running_loop().time() - begun_s <= 0.5
    await asyncio.sleep(0.1)
    [refused] = await journal.inner.read_rejected(after=0, limit=10)
    assert (refused.sender, refused.target) == ("sending.sender/s", "sending.receiver/r")
    refusal = decode_outcome(refused.refusal).rejection()
    assert refusal is not None
    assert refusal.details == {"note": f"{at}"}
    await asyncio.sleep(60)
    assert len(await received(system, 4)) == 4


@pytest.mark.thorough
@pytest.mark.verifies("a message or reminder cannot be handled")
@pytest.mark.parametrize("at", [0, 2, 4])
async def test_a_message_that_cannot_be_handled_holds_up_its_lane_only_and_order_is_kept(nodes: Nodes, at: int) -> None:
    system = await nodes.start()
    Receiver.broken.add(f"{at}")
    sender = system.get(Sender, "s")
    await sender.send_all([(f"{number}", "") for number in range(5)])
    await sender.send_all([("other", "")], "other")
    assert await received(system, 1, "other") == ["other"]
    await asyncio.sleep(10)
    assert await received(system, 0) == [f"{number}" for number in range(at)]
    await sender.send_all([("5", "")])
    assert Receiver.runs.count(f"{at}") < 8, "it is tried for longer each time"
    Receiver.broken.clear()
    assert await received(system, 6) == [f"{number}" for number in range(6)]


async def test_a_message_that_has_nobody_to_pass_on_to_holds_up_those_behind_it(nodes: Nodes) -> None:
    """Its handler sends into a lane that is full: it is to wait, and the others with it."""
    system = await nodes.start(lane_max_messages=3)
    sender = system.get(Sender, "s")
    account = system.get(Account, "next")
    full = [True]

    def check(shard: int, sender: str, target: str) -> None:
        if full and target == "account/next":
            raise Overloaded("the lane", limit=3)

    system.region.subscribe(check_channel=check)
    await sender.send_all([("1", ""), ("2", "pass on"), ("3", ""), ("4", "pass on")])
    await asyncio.sleep(10)
    assert await received(system, 0) == ["1"]
    full.clear()
    assert await received(system, 4) == ["1", "2", "3", "4"]
    await asyncio.sleep(10)
    assert await account.notes() == ["2", "4"]


@pytest.mark.verifies("P9")
async def test_too_many_messages_behind_one_that_cannot_be_handled_are_overload(nodes: Nodes) -> None:
    system = await nodes.start(lane_max_messages=10)
    Receiver.broken.add("0")
    sender = system.get(Sender, "s")
    await sender.send_all([("0", "")])
    await asyncio.sleep(5)
    results = [await outcome(sender.send_all([(f"{number}", "")])) for number in range(1, 20)]
    assert [type(result) for result in results] == [type(None)] * 9 + [Overloaded] * 10
    await sender.send_all([("elsewhere", "")], "other")
    Receiver.broken.clear()
    assert await received(system, 10) == [f"{number}" for number in range(10)]
    await asyncio.sleep(1)
    await sender.send_all([("again", "")])
    assert (await received(system, 11))[-1] == "again"


async def test_large_messages_that_were_handled_do_not_count_as_waiting(nodes: Nodes) -> None:
    system = await nodes.start(lane_max_messages=1)
    for number in range(1, 4):
        await system.get(Sender, "s").send_all([(f"{number}" * 40_000, "")])
        assert len(await received(system, number)) == number
        await asyncio.sleep(1)


async def test_an_entity_may_send_to_itself(nodes: Nodes) -> None:
    system = await nodes.start()

    def does(self: Any) -> None:
        self.send(self.step("2"))
        self.send(self.get(Sender, "s").step("3"))
        self.emit(Step("1"))

    Sender.does = does
    sender = system.get(Sender, "s")
    await sender.do()
    await asyncio.sleep(1)
    assert await sender.steps() == ["1", "2", "3"]


# ------------------------------------------------------------------------------------------------------------ reminders


async def test_a_reminder_of_the_same_name_moves_it_and_forgetting_takes_it_back(nodes: Nodes) -> None:
    system = await nodes.start()
    sender = system.get(Sender, "s")

    def remind(name: str, after_s: float) -> Callable[[Any], None]:
        return lambda self: self.remind(name, self.step(f"{name} {after_s}"), after=timedelta(seconds=after_s))

    for Sender.does in (remind("a", 10), remind("b", 10), remind("c", 10), remind("a", 20), remind("b", 5)):
        await sender.do()
    Sender.does = lambda self: self.forget("c")
    await sender.do()
    await asyncio.sleep(7)
    assert await sender.steps() == ["b 5"]
    await asyncio.sleep(100)
    assert await sender.steps() == ["b 5", "a 20"]


@pytest.mark.thorough
@pytest.mark.verifies("P14")
@pytest.mark.parametrize("down_s", [0, 3600, 40 * 24 * 3600])
async def test_a_reminder_comes_once_whatever_was_down_when_it_was_due(nodes: Nodes, down_s: float) -> None:
    journal = nodes.journal()
    async with nodes.running(journal) as system:
        await system.get(Caller, "c").remind_once("x", 60)
    nodes.clock.wall_offset_us += int(down_s) * 1_000_000
    system = await nodes.start(ScriptedJournal(journal.inner))
    await system.served()
    if down_s == 0:
        await asyncio.sleep(50)
        assert await heard(system, 0) == []
    await asyncio.sleep(15)
    assert await heard(system, 0) == ["before x", "after x"]
    await asyncio.sleep(100)
    assert await heard(system, 0) == ["before x", "after x"]


async def test_a_reminder_may_be_of_somebody_elses_command_and_at_a_given_time(nodes: Nodes) -> None:
    system = await nodes.start()

    def does(self: Any) -> None:
        self.remind("other", self.get(Account, "a").put(5), at=self.context.now + timedelta(seconds=10))
        self.remind("past", self.step("at once"), at=datetime(2000, 1, 1, tzinfo=UTC))

    Sender.does = does
    await system.get(Sender, "s").do()
    await asyncio.sleep(1)
    assert await system.get(Sender, "s").steps() == ["at once"]
    assert await system.get(Account, "a").balance() == 0
    await asyncio.sleep(10)
    assert await system.get(Account, "a").balance() == 5


@pytest.mark.verifies("a message or reminder cannot be handled")
async def test_a_reminder_whose_command_fails_comes_again_and_one_that_is_refused_is_listed(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)

    def does(self: Any) -> None:
        self.remind("1", self.get(Receiver, "r").take("1", "refuse"), after=timedelta(seconds=1))

    class Reminded(PersistentActor[AccountState, Noted], name="sending.reminded"):
        broken: ClassVar = [True]

        @command
        def begin(self) -> None:
            self.remind("fails", self.note("fails"), after=timedelta(seconds=1))
            self.remind("refuses", self.refuse(), after=timedelta(seconds=1))

        @command
        def note(self, note: str) -> None:
            if self.broken:
                raise ZeroDivisionError
            self.emit(Noted(note))

        @command
        def refuse(self) -> None:
            raise Broke("no")

        @query
        def notes(self) -> list[str]:
            return self.state.notes

    reminded = system.get(Reminded, "x")
    await reminded.begin()
    await asyncio.sleep(10)
    assert await reminded.notes() == []
    Reminded.broken.clear()
    await asyncio.sleep(30)
    assert await reminded.notes() == ["fails"]
    [refused] = await journal.inner.read_rejected(after=0, limit=10)
    assert decode_stored_call(refused.call).handler == "refuse"


# ---------------------------------------------------------------------------------------------------------- the courier


async def test_a_store_that_is_slow_to_say_what_is_due_harms_nobody(nodes: Nodes) -> None:
    """Meanwhile the time comes to look at everything again."""
    journal = nodes.journal()
    read_due = journal.inner.read_due

    async def slowly(*args: Any, **how: Any) -> Any:
        await asyncio.sleep(3)
        return await read_due(*args, **how)

    journal.read_due = slowly  # type: ignore[attr-defined]
    system = await nodes.start(journal)
    for number in range(10):
        await system.get(Caller, "c").tell_only(f"{number}")
        await asyncio.sleep(2)
    assert await heard(system, 10) == [f"{number}" for number in range(10)]
    assert nodes.fatal == []


async def test_what_cannot_be_delivered_while_the_journal_cannot_be_told_is_not_tried_at_full_speed(
    nodes: Nodes,
) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, deliveries_max=1)
    append = journal.append

    async def without_lanes(batch: Sequence[Append]) -> list[AppendResult]:
        if any(each.lanes for each in batch):
            raise JournalUnavailable("no space left on device")
        return await append(batch)

    journal.append = without_lanes  # type: ignore[method-assign]
    Receiver.broken.add("0")
    sender = system.get(Sender, "s")
    for to in ("r", "other"):
        await sender.send_all([("0", ""), ("1", "")], to)
    await asyncio.sleep(10)
    assert 5 <= len(Receiver.runs) <= 25
    journal.append = append  # type: ignore[method-assign]
    Receiver.broken.clear()
    assert [await received(system, 2, to) for to in ("r", "other")] == [["0", "1"]] * 2


@pytest.mark.parametrize("lane", [True, False])
@pytest.mark.parametrize("call", [b"", b"\xc1", b"\x91\x01"])
async def test_what_was_stored_by_some_other_release_and_cannot_be_read_harms_nobody_else(
    nodes: Nodes, lane: bool, call: bytes
) -> None:
    journal = nodes.journal()
    async with nodes.running(journal, shards=1) as system:
        await system.get(Sender, "s").send_all([])
        owed: dict[str, Any] = {"reminders": (Reminder("x", 1, call),)}
        if lane:
            owed = {"sends": (Sending("sending.receiver/r", call),)}
        append = Append(0, 1, "sending.sender/s", ANY, (), nodes.clock.wall_us(), b"", **owed)
        assert isinstance((await journal.inner.append([append]))[0], Appended)
    system = await nodes.start(ScriptedJournal(journal.inner))
    await system.get(Sender, "s").send_all([("1", "")], "other")
    assert await received(system, 1, "other") == ["1"]
    await asyncio.sleep(10)
    assert 1 <= system.relay.failed <= 5
    assert nodes.fatal == []
    for number in range(3):
        await system.get(Sender, "s").send_all([(f"{number}", "")], "third")
    assert await received(system, 3, "third") == ["0", "1", "2"]


async def test_stopping_while_messages_are_under_way_loses_and_says_nothing(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    await system.get(Sender, "s").send_all([("1", ""), ("2", "")])
    journal.reads_gate = asyncio.Event()
    await turns()
    assert system.relay.under_way == 1
    await system.stop()
    system = await nodes.start(ScriptedJournal(journal.inner))
    await system.served()
    assert await received(system, 2) == ["1", "2"]
