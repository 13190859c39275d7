"""Promise P3: every command acts once, by its idempotency key or by the id that the framework gave it."""

import asyncio
from typing import Any, ClassVar

import pytest

from actorkit import (
    Event,
    HandlerFailed,
    IdempotencyKeyReused,
    Overloaded,
    PersistentActor,
    State,
    applies,
    command,
    field,
    query,
)
from actorkit.errors import ConfigurationError
from actorkit.persistence.records import decode_metadata
from tests.persistence.actors import Account, Broke, Undecided
from tests.persistence.kit import Nodes, ScriptedJournal, lost_for_lack_of_space, outcome, sent, start, turns
from tests.support.waiting import spin_until


def key(account: Any, name: str, how: str = "put") -> Any:
    return getattr(account, how).options(idempotency_key=name)


# ----------------------------------------------------------------------------------------------------------------- keys


@pytest.mark.verifies("P3")
async def test_the_same_key_and_arguments_act_once_and_answer_the_same(nodes: Nodes) -> None:
    system = await nodes.start()
    account = system.get(Account, "a")
    assert await key(account, "k")(5) == 5
    assert await account.put(1) == 6
    assert await key(account, "k")(5) == 5
    assert await key(account, "k")(amount=5, note="") == 5, "the same arguments, written differently"
    assert await account.balance() == 6
    assert Account.runs == ["put 5", "put 1"]


async def test_a_key_is_scoped_to_its_entity(nodes: Nodes) -> None:
    system = await nodes.start()
    assert await key(system.get(Account, "a"), "k")(5) == 5
    assert await key(system.get(Account, "b"), "k")(7) == 7


@pytest.mark.parametrize("how", ["other arguments", "another handler"])
async def test_a_key_with_another_call_is_refused(nodes: Nodes, how: str) -> None:
    system = await nodes.start()
    account = system.get(Account, "a")
    assert await key(account, "k")(5) == 5
    with pytest.raises(IdempotencyKeyReused):
        await (key(account, "k")(6) if how == "other arguments" else key(account, "k", "take")(5))
    assert await account.balance() == 5
    assert await key(account, "k")(5) == 5


@pytest.mark.verifies("P3")
async def test_a_refusal_is_remembered_like_a_reply(nodes: Nodes) -> None:
    system = await nodes.start()
    account = system.get(Account, "a")
    first = await outcome(key(account, "k", "take")(5))
    assert await account.put(10) == 10
    second = await outcome(key(account, "k", "take")(5))
    assert type(first) is type(second) is Broke
    assert (first.reason, first.details) == (second.reason, second.details) == ("not enough", {"left": 0})
    assert await account.balance() == 10


async def test_a_refusal_after_emit_is_remembered_too(nodes: Nodes) -> None:
    system = await nodes.start()
    account = system.get(Account, "a")
    first = await outcome(key(account, "k", "put_then_reject")(5))
    await account.put(1)
    second = await outcome(key(account, "k", "put_then_reject")(5))
    assert first.details == second.details == {"left": 5}
    assert Account.runs.count("put_then_reject 5") == 1
    assert await account.balance() == 1


async def test_a_repetition_right_behind_a_refusal_after_emit_is_answered_the_same(nodes: Nodes) -> None:
    """The refusal is on its way to the journal when its repetition arrives, and the memory was just rebuilt."""
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    calls = [start(outcome(key(account, "k", "put_then_reject")(5))) for _ in range(3)]
    await spin_until(lambda: journal.held)
    await turns()
    journal.let_go()
    assert [result.details for result in await asyncio.gather(*calls)] == [{"left": 5}] * 3
    assert Account.runs.count("put_then_reject 5") == 1


async def test_a_no_op_is_remembered_too(nodes: Nodes) -> None:
    system = await nodes.start()
    account = system.get(Account, "a")
    assert await key(account, "k", "nothing")() == 0
    assert await account.put(5) == 5
    assert await key(account, "k", "nothing")() == 0
    assert Account.runs.count("nothing") == 1


async def test_a_refusal_that_is_declared_as_not_remembered_is_decided_anew(nodes: Nodes) -> None:
    system = await nodes.start()
    account = system.get(Account, "a")
    for _ in range(2):
        with pytest.raises(Undecided):
            await key(account, "k", "hesitate")()
    assert Account.runs == ["hesitate"] * 2
    assert await key(account, "k")(5) == 5, "its key is free"


async def test_a_failed_handler_leaves_its_key_free(nodes: Nodes) -> None:
    system = await nodes.start()
    account = system.get(Account, "a")
    with pytest.raises(HandlerFailed):
        await key(account, "k", "boom")(1)
    assert await key(account, "k")(5) == 5


async def test_a_repetition_while_the_first_is_on_its_way_waits_and_answers_the_same(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    calls = [start(key(account, "k")(5)) for _ in range(4)]
    await spin_until(lambda: journal.held)
    await turns()
    assert not any(call.done() for call in calls)
    journal.let_go()
    assert await asyncio.gather(*calls) == [5] * 4
    assert Account.runs == ["put 5"]


async def test_a_repetition_of_a_command_whose_append_was_lost_acts_once(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.balance()
    journal.script.append(lost_for_lack_of_space)
    assert await asyncio.gather(*(key(account, "k")(5) for _ in range(3))) == [5] * 3
    assert await account.balance() == 5


@pytest.mark.verifies("P3")
@pytest.mark.parametrize("how", ["restart", "passivation"])
async def test_keys_survive_a_restart_and_passivation(nodes: Nodes, how: str) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, passivate_after_s=1.0, snapshot_every_events=1)
    account = system.get(Account, "a")
    assert await key(account, "reply")(5) == 5
    refused = await outcome(key(account, "refusal", "take")(50))
    if how == "restart":
        await system.stop()
        system = await nodes.start(ScriptedJournal(journal.inner))
        account = system.get(Account, "a")
    else:
        await asyncio.sleep(5)
        assert system.region.entities == 0
    await account.put(100)
    assert await key(account, "reply")(5) == 5
    assert (await outcome(key(account, "refusal", "take")(50))).details == refused.details == {"left": 5}
    with pytest.raises(IdempotencyKeyReused):
        await key(account, "reply")(6)
    assert await account.balance() == 105


@pytest.mark.parametrize("in_memory", [1, 2, 5])
async def test_keys_that_memory_does_not_hold_are_looked_up(nodes: Nodes, in_memory: int) -> None:
    system = await nodes.start(keys_in_memory=in_memory)
    account = system.get(Account, "a")
    for number in range(10):
        assert await key(account, f"k{number}")(1) == number + 1
    for number in range(10):
        assert await key(account, f"k{number}")(1) == number + 1
    assert await account.balance() == 10


async def test_a_key_that_memory_has_dropped_while_its_append_is_on_its_way_is_still_known(nodes: Nodes) -> None:
    """Neither memory nor the store has it; it still may not act twice."""
    journal = nodes.journal()
    system = await nodes.start(journal, keys_in_memory=2)
    account = system.get(Account, "a")
    assert await key(account, "first")(1) == 1
    journal.hold()
    calls = [start(key(account, f"k{number}")(1)) for number in range(6)]
    await spin_until(lambda: journal.held > 1)
    await turns()
    again = start(key(account, "k0")(1))
    await turns()
    journal.let_go()
    assert await asyncio.gather(*calls) == [2, 3, 4, 5, 6, 7]
    assert await again == 2
    assert await account.balance() == 7


@pytest.mark.verifies("P9")
async def test_too_many_keys_are_overload_and_never_forgotten_keys(nodes: Nodes) -> None:
    system = await nodes.start(keys_max=3)
    account = system.get(Account, "a")
    for number in range(3):
        await key(account, f"k{number}")(1)
    with pytest.raises(Overloaded) as full:
        await key(account, "k3")(1)
    assert full.value.limit == 3
    assert await key(account, "k0")(1) == 1
    assert await account.put(1) == 4, "without a key all goes on"
    nodes.clock.wall_offset_us += 27 * 3_600_000_000
    assert await key(account, "k3")(1) == 5, "the old ones have grown old"


@pytest.mark.verifies("P3")
@pytest.mark.parametrize("restart", [False, True])
async def test_a_key_is_remembered_beyond_its_window(nodes: Nodes, restart: bool) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    assert await key(account, "k")(5) == 5
    nodes.clock.wall_offset_us += 72 * 3_600_000_000
    if restart:
        await system.stop()
        system = await nodes.start(ScriptedJournal(journal.inner))
        account = system.get(Account, "a")
    assert await key(account, "k")(5) == 5
    assert await account.balance() == 5


async def test_keys_and_deadlines_have_a_size_and_queries_have_no_key(nodes: Nodes) -> None:
    account = (await nodes.start()).get(Account, "a")
    for bad in ("", "x" * 257):
        with pytest.raises(ValueError, match="1 to 256"):
            account.put.options(idempotency_key=bad)
    for deadline_s in (0, -1, float("nan")):
        with pytest.raises(ValueError, match="deadline"):
            account.put.options(deadline_s=deadline_s)
    with pytest.raises(TypeError, match="query"):
        account.balance.options(idempotency_key="k")


# ---------------------------------------------------------------------------------------------------------- command ids


@pytest.mark.verifies("P3")
async def test_a_command_that_was_sent_again_acts_once(nodes: Nodes) -> None:
    system = await nodes.start()
    account = system.get(Account, "a")
    assert await sent(system, account.put(5), command_id="c1") == 5
    assert await sent(system, account.put(1), command_id="c2") == 6
    assert await sent(system, account.put(5), command_id="c1", attempt=2) == 5
    assert await account.balance() == 6


async def test_a_command_that_was_sent_again_while_the_first_is_on_its_way_acts_once(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    calls = [sent(system, account.put(5), command_id="c1", attempt=attempt) for attempt in (1, 2, 3)]
    await spin_until(lambda: journal.held)
    await turns()
    journal.let_go()
    assert await asyncio.gather(*calls) == [5] * 3


@pytest.mark.thorough
@pytest.mark.parametrize("behind", [0, 5, 30])
async def test_a_command_that_was_sent_again_after_a_restart_and_a_snapshot_acts_once(
    nodes: Nodes, behind: int
) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, snapshot_every_events=1, recovery_page_events=4)
    account = system.get(Account, "a")
    assert await sent(system, account.put(5), command_id="c1") == 5
    for _ in range(behind):
        await account.put(1)
    await spin_until(lambda: system.snapshots.saved)
    await system.stop()
    system = await nodes.start(ScriptedJournal(journal.inner), recovery_page_events=4)
    account = system.get(Account, "a")
    assert await sent(system, account.put(5), command_id="c1", attempt=2) == 5
    assert await account.balance() == 5 + behind


async def test_a_command_that_was_sent_again_and_had_never_arrived_is_executed(nodes: Nodes) -> None:
    system = await nodes.start()
    assert await sent(system, system.get(Account, "a").put(5), command_id="c1", attempt=2) == 5


async def test_what_is_asked_for_by_name_is_known_or_refused_with_the_reason(nodes: Nodes) -> None:
    """As other nodes, and the journal's messages, ask for it."""
    system = await nodes.start()
    system.get(Account, "a")
    region = system.region
    handler = region.handler("account", "put")
    assert handler.signature.decode(b"\x81\xa6amount\x05") == (5, "")
    for bad in (b"", b"\xff", b"\x81\xa6amount\xa1x", b"\x80", b"\x91\x05"):
        with pytest.raises(TypeError, match="put"):
            handler.signature.decode(bad)
    with pytest.raises(ConfigurationError, match=r"'nonsense'.*at_version"):
        region.handler("account", "nonsense")
    with pytest.raises(ConfigurationError, match=r"'nonsense'.*entities="):
        region.handler("nonsense", "put")


# ------------------------------------------------------------------------------------------ commands that send commands


class Moved(Event, name="tests.moved"):
    amount: int


class Moves(State):
    amounts: list[int] = field(default_factory=list[int])

    @applies(Moved)
    def moved(self, event: Moved) -> None:
        self.amounts.append(event.amount)


class Mover(PersistentActor[Moves, Moved], name="mover"):
    runs: ClassVar[int] = 0

    @command
    def move(self, amount: int, to: list[str]) -> int:
        Mover.runs += 1
        for id in to:
            self.send(self.get(Account, id).put(amount))
        self.emit(Moved(amount))
        return len(to)

    @command
    def move_and_refuse(self, amount: int, to: str) -> int:
        self.send(self.get(Account, to).put(amount))
        raise Broke("after all not")

    @query
    def amounts(self) -> list[int]:
        return self.state.amounts


@pytest.mark.verifies("P3")
async def test_a_handler_that_runs_again_has_others_act_once(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, deadline_default_s=20)
    mover = system.get(Mover, "m")
    await mover.amounts()
    Mover.runs = 0
    journal.script.append(lost_for_lack_of_space)
    assert await mover.move(5, ["a", "b", "a"]) == 3
    assert Mover.runs == 2
    await asyncio.sleep(30)
    assert await system.get(Account, "a").balance() == 10
    assert await system.get(Account, "b").balance() == 5
    assert await mover.amounts() == [5]


@pytest.mark.parametrize("how", ["by the framework", "with its key"])
async def test_a_command_that_is_sent_again_sends_its_own_commands_once(nodes: Nodes, how: str) -> None:
    system = await nodes.start()
    mover = system.get(Mover, "m")
    key = "k" if how == "with its key" else None
    for attempt in (1, 2, 3):
        move = mover.move.options(idempotency_key=key)(5, ["a"])
        assert await sent(system, move, command_id="c1", attempt=1 if key else attempt) == 1
    with pytest.raises(Broke):
        await mover.move_and_refuse.options(idempotency_key="refused")(5, "a")
    await asyncio.sleep(30)
    assert await system.get(Account, "a").balance() == 5
    assert await mover.amounts() == [5]


async def test_events_say_who_caused_them(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    await sent(system, system.get(Mover, "m").move.options(idempotency_key="k")(5, ["a"]), command_id="c1")
    await asyncio.sleep(1)
    [event] = await journal.inner.read_stream("mover/m", after=0, limit=5)
    metadata = decode_metadata(event.metadata)
    assert (event.key, metadata.command_id, metadata.handler) == ("k", "c1", "move")
    assert metadata.correlation == ""  # It stands for the command's own id.
    assert event.epoch == 1
    [caused] = await journal.inner.read_stream("account/a", after=0, limit=5)
    metadata = decode_metadata(caused.metadata)
    assert metadata.command_id.startswith("mover/m:")
    assert metadata.handler == "put"
    assert (metadata.correlation, metadata.causation) == ("c1", "c1")


@pytest.mark.thorough
async def test_a_command_that_is_sent_again_late_is_found_behind_many_newer_events(nodes: Nodes) -> None:
    system = await nodes.start(recovery_page_events=10)
    account = system.get(Account, "a")
    assert await sent(system, account.put(5), command_id="c1") == 5
    await asyncio.sleep(600)
    for _ in range(30):
        await account.put(1)
    call: Any = account.put.options(deadline_s=60)(5)
    again = sent(system, call, command_id="c1", attempt=2)
    call.begun_s -= 601.0
    assert await again == 5
    assert await account.balance() == 35


async def test_a_repeated_command_gets_its_answer_although_the_writer_has_no_room(nodes: Nodes) -> None:
    journal = nodes.journal()
    async with nodes.running(journal) as system:
        await system.get(Account, "a").put.options(idempotency_key="k")(5)
    system = await nodes.start(journal, queue_max_appends=1)
    account, other = system.get(Account, "a"), system.get(Account, "b")
    await other.balance()
    journal.hold()
    filling: list[asyncio.Future[int]] = []
    while system.writer.has_room:
        filling.append(other.put.begin(1))
        await turns()
    assert await account.put.options(idempotency_key="k")(5) == 5
    with pytest.raises(Overloaded):
        await account.put.options(idempotency_key="new")(5)
    journal.let_go()
    await asyncio.gather(*filling)


async def test_calls_that_end_while_they_are_looked_up_are_not_kept(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, keys_in_memory=2)
    put = system.get(Account, "a").put
    for number in range(9):
        await put.options(idempotency_key=f"early {number}")(1)
    monkeypatch.setattr(journal, "_reading", lambda: asyncio.sleep(0.06))
    calls: list[asyncio.Future[int]] = []
    for number in range(200):
        calls.append(put.options(idempotency_key=f"{number}", deadline_s=1).begin(1))
        await asyncio.sleep(0.03)
    [entity] = system.region.memory.here.values()
    assert entity.waiting
    assert entity.gate.keys is not None
    assert set(entity.gate.keys.known) <= {call.key for call in entity.waiting}
    await asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.thorough
async def test_a_key_is_text(nodes: Nodes) -> None:
    key: Any = b"k"
    with pytest.raises(TypeError, match=r"idempotency key.*bytes"):
        (await nodes.start()).get(Account, "a").put.options(idempotency_key=key)
