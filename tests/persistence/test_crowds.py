"""Crowds, and what is done wrong: found by trying to break the public API."""

import asyncio
import sys
from collections.abc import Sequence
from typing import Any

import pytest

from actorkit import ActorSystem, PersistentActor, command, query
from actorkit.errors import ConfigurationError, Overloaded
from actorkit.journal.protocols import Append
from actorkit.journal.records import AppendResult
from tests.persistence.actors import Account, AccountState, Put
from tests.persistence.kit import Nodes, ScriptedJournal
from tests.support.waiting import spin_until

pytestmark = pytest.mark.thorough


class Sender(PersistentActor[AccountState, Put], name="crowds.sender"):
    @command
    def go(self, to: str) -> None:
        self.send(self.get(Sender, to).put(1))

    @command
    def put(self, amount: int) -> None:
        self.emit(Put(amount))

    @command
    def leave(self) -> None:
        self.emit(Put(100))
        sys.exit()

    @query
    def balance(self) -> int:
        return self.state.balance

    @query
    def digits(self) -> str:
        return str(self.state.balance)


async def answered_late(journal: ScriptedJournal, batch: Sequence[Append]) -> list[AppendResult]:
    """Others read what is stored before its writer knows."""
    results: list[AppendResult] = await journal.inner.append(batch)
    await asyncio.sleep(0.03)
    return results


async def crowd(system: ActorSystem, callers: int) -> list[Any]:
    account = system.get(Account, "a")
    return await asyncio.gather(*(account.put(1) for _ in range(callers)), return_exceptions=True)


@pytest.mark.parametrize("owned", [False, True])
async def test_of_a_crowd_those_beyond_the_bound_are_refused_and_all_others_answered(nodes: Nodes, owned: bool) -> None:
    system = await nodes.start(buffer_max_calls=1_000)
    if owned:
        await system.served()
    answers = await crowd(system, 1_200)
    assert sum(isinstance(answer, int) for answer in answers) == 1_000
    assert sum(isinstance(answer, Overloaded) for answer in answers) == 200


async def test_what_is_sent_while_the_journal_is_read_is_delivered_at_once(nodes: Nodes) -> None:
    journal = nodes.journal()
    journal.script.extend([answered_late] * 2_000)
    system = await nodes.start(journal, due_poll_s=1e6)

    async def sender(number: int) -> None:
        for turn in range(50):
            await system.get(Sender, f"from {number}").go(f"to {number}")
            await asyncio.sleep(0.003 * (turn % 7))

    await asyncio.gather(*map(sender, range(20)))
    receivers = [system.get(Sender, f"to {number}") for number in range(20)]
    await spin_until(lambda: system.relay.delivered == 1_000)
    assert [await receiver.balance() for receiver in receivers] == [50] * 20


async def test_nothing_is_kept_of_a_handler_that_wants_the_process_to_end(nodes: Nodes) -> None:
    system = await nodes.start()
    sender = system.get(Sender, "a")
    await sender.put(1)
    with pytest.raises(SystemExit):
        await sender.leave()
    assert await sender.balance() == 1


async def test_a_call_is_awaited_once_also_by_tasks(nodes: Nodes) -> None:
    system = await nodes.start()
    for call in (system.get(Account, "a").balance(), system.get(Account, "a").put(1)):
        await asyncio.create_task(call)
        with pytest.raises(RuntimeError, match="already awaited"):
            await asyncio.create_task(call)


async def test_an_id_that_cannot_be_written_is_refused(nodes: Nodes) -> None:
    system = await nodes.start()
    with pytest.raises(ConfigurationError, match="UTF-8"):
        system.get(Account, "\ud800")


async def test_a_state_that_no_snapshot_can_hold_costs_no_command(nodes: Nodes) -> None:
    system = await nodes.start(snapshot_every_events=5)
    sender = system.get(Sender, "a")
    for _ in range(20):
        await sender.put(2**62)
    assert await sender.digits() == str(20 * 2**62)
