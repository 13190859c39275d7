"""Each recipe of the guide to transactions works twice for one id, and again after a deletion."""

import textwrap

import pytest

from tests.docs.pages import blocks, save_files, shell

pytestmark = pytest.mark.slow

PAGE = "how-to/transactions.md"
CLOSE = """
    @command
    def close(self) -> None:
        self.delete()
"""
PROGRAM = """
import asyncio

from actorkit import *
from actorkit.testing import ActorSystems
from split import split
from transfer import Wallet

class Counted(Event): ...

class Count(State):
    count: int = 0

    @applies(Counted)
    def counted(self, event: Counted) -> None:
        self.count += 1

class Number(State):
    value: int = 0

class Order(StateActor[Number]):
    @command
    def take_number(self, number: int) -> None:
        self.state.value = number

    @query
    def read(self) -> int:
        return self.state.value
{close}
class Counter(PersistentActor[Count, Counted]):
{number}
{pay_half}
@workflow
async def paying(run: Run) -> int:
    return await pay_half("alice")

async def main():
    system = await systems(Wallet, Order, Counter)
    alice, bob, order = system.get(Wallet, "alice"), system.get(Wallet, "bob"), system.get(Order, "o")
    for turn, bobs in (1, 17), (2, 34), (3, 17):
        if turn == 3:
            await asyncio.gather(alice.close(), bob.close(), order.close())
            assert await system.transact(split, "alice", "bob", idempotency_key="k2", anchor=alice) == 8
        await alice.deposit(21 - await alice.balance())
        key = "k" + str(turn)
        for _ in range(2):
            left, _ = await system.atomically(alice.withdraw(5), bob.deposit(5), idempotency_key=key)
            assert left == 16
            assert await system.transact(split, "alice", "bob", idempotency_key=key, anchor=alice) == 8
        await system.get(paying, "p").replace()
        assert await system.get(paying, "p").result() == 4
        assert await system.atomically(alice.balance(), bob.balance()) == (4, bobs)
        await system.get(Counter, "c").number("o")
        await asyncio.sleep(5)
        assert await order.read() == turn

systems = ActorSystems()
systems.run(main())
"""


def test_each_recipe_works_twice_for_one_id_and_after_a_deletion(tmp_path):
    save_files(PAGE, tmp_path)
    transfer = tmp_path / "transfer.py"
    transfer.write_text(transfer.read_text().replace("    @query", f"{CLOSE}\n    @query"))
    number, pay_half = blocks(PAGE, "py")
    program = PROGRAM.format(close=CLOSE, number=textwrap.indent(number, "    "), pay_half=pay_half)
    (tmp_path / "recipes.py").write_text(program)
    shell("python recipes.py", tmp_path)
