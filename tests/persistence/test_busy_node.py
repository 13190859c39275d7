"""A busy node handles the commands of one turn of the loop together. Callers see the same results."""

import asyncio
from contextvars import ContextVar

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit import ActorSystem, HandlerFailed, PersistentActor, command
from tests.persistence.actors import Account, AccountState, Broke, Put

pytestmark = pytest.mark.thorough


caller = ContextVar("caller", default="nobody")


class Probe(PersistentActor[AccountState, Put], name="busy.probe"):
    @command
    def who(self) -> str:
        return caller.get()

    @command
    def put(self, among: int) -> int:
        self.emit(Put(1))
        return self.state.balance // among

    @command
    def leave(self) -> None:
        raise SystemExit


async def make_busy(system, *active):
    """Activates the given entities with their calls, and then commits a large batch."""
    await asyncio.gather(*active)
    for _ in range(10):  # A pause of the garbage collector makes the node split the batch.
        await asyncio.gather(*(system.get(Account, "ballast").put(1) for _ in range(20)))
        if system.writer.is_busy:
            break
    assert system.writer.is_busy
    Account.runs.clear()


async def test_commands_wait_for_one_turn_only_while_the_node_is_busy(nodes):
    system = await nodes.start()
    account = system.get(Account, "a")
    await make_busy(system, account.balance())
    first = account.put.begin(1)
    assert Account.runs == []
    await asyncio.sleep(0)
    assert Account.runs == ["put 1"]
    assert await first == 1
    second = account.put.begin(2)
    assert Account.runs == ["put 1", "put 2"]
    assert await second == 3


@settings(max_examples=30)
@given(st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from(["put", "key", "take", "read", "turn", "evict"]))))
def test_replies_are_those_of_running_the_calls_in_order(operations):
    async def compare():
        async with ActorSystem("memory://", shards=1) as system:
            await make_busy(system, *(system.get(Account, name).balance() for name in "ab"))
            balances, keyed, replies = {"a": 0, "b": 0}, {}, {}
            for name, operation in operations:
                account = system.get(Account, name)
                if operation == "put":
                    replies[account.put.begin(1)] = balances[name] = balances[name] + 1
                elif operation == "key":
                    balances[name] += name not in keyed
                    replies[account.put.options(idempotency_key="k").begin(1)] = keyed.setdefault(name, balances[name])
                elif operation == "take":
                    replies[account.take.begin(1)] = balances[name] - 1 if balances[name] else Broke
                    balances[name] = max(balances[name] - 1, 0)
                elif operation == "read":
                    replies[account.balance.begin()] = balances[name]
                elif operation == "turn":
                    await asyncio.sleep(0)
                elif system.region.memory.is_quiet(system.region.shards[0]):
                    system.region.evict(system.region.shards[0])
            found = await asyncio.gather(*replies, return_exceptions=True)
            assert [each if isinstance(each, int) else type(each) for each in found] == list(replies.values())

    asyncio.run(compare())


async def test_a_failing_handler_affects_no_other_command(nodes):
    system = await nodes.start()
    a, b = system.get(Probe, "a"), system.get(Probe, "b")
    await make_busy(system, a.who(), b.who())
    failed, *others = await asyncio.gather(a.put(0), a.put(1), b.put(1), return_exceptions=True)
    assert (type(failed), others) == (HandlerFailed, [1, 1])


async def test_a_handler_sees_the_context_variables_of_its_own_caller(nodes):
    system = await nodes.start()
    await make_busy(system, *(system.get(Probe, name).who() for name in "ab"))

    async def ask(name):
        caller.set(name)
        return await system.get(Probe, name[0]).who()

    assert await asyncio.gather(ask("ann"), ask("bob"), ask("ben")) == ["ann", "bob", "ben"]


async def test_a_stopping_node_finishes_the_commands_that_wait_for_the_turn():
    async with ActorSystem("memory://") as system:
        await make_busy(system, system.get(Account, "a").balance())
        reply = system.get(Account, "a").put.begin(1)
    assert await reply == 1


def test_the_other_commands_run_if_the_process_survives_a_handlers_exit():
    system, replies = ActorSystem("memory://"), []

    async def leave():
        a, b = system.get(Probe, "a"), system.get(Probe, "b")
        await make_busy(system, a.who(), b.who())
        replies.extend([a.leave.begin(), b.put.begin(1)])
        await asyncio.wait(replies)

    with asyncio.Runner() as runner:
        runner.run(system.start())
        with pytest.raises(SystemExit):
            runner.run(leave())
        assert runner.run(asyncio.wait_for(replies[1], 60)) == 1
        runner.run(system.stop())
