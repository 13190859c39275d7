"""The kit for entities and workflows that use transactions."""

import pytest

from actorkit import Rejected, Run, atomically, step, workflow
from actorkit.testing import faked, given, killed_everywhere, replayed_everywhere, to
from tests.workflow.tills import Till, cents_of


@step
async def is_in_stock() -> bool:
    return True


async def sold_out() -> bool:
    return False


@workflow(name="kit-sale")
async def sale(run: Run, cents: int) -> tuple[int, int]:
    ann, bob, cyd = (run.get(Till, id) for id in ("ann", "bob", "cyd"))
    await run.do(
        run.atomically(ann.take(cents), ann.tip("dan", 1), bob.put(cents - 2), cyd.put(2)),
        undo=run.atomically(ann.put(cents), bob.take(cents - 2), cyd.take(2)),
    )
    if not await is_in_stock():
        raise Rejected("sold out")
    return await run.atomically(bob.cents(), cyd.cents())


@workflow(name="kit-by-hash")
async def by_hash(run: Run) -> None:
    await run.atomically(*(run.get(Till, id).put(1) for id in {"ann", "bob", "carl", "dora", "emil"}))


def has(*cents):
    async def check(system):
        assert await cents_of(system, "ann", "bob", "cyd", "dan") == list(cents)

    return check


@pytest.mark.thorough
@pytest.mark.verifies("P24")
def test_a_transaction_takes_effect_once_wherever_the_process_dies():
    async def check(system):
        await has(69, 128, 102, 101)(system)
        assert await system.get(sale, "s").result() == (128, 102)

    deaths = killed_everywhere(to(sale, "s").start(30), check=check)
    stored = [boundary for boundary in deaths.boundaries if boundary.startswith("Till/")]
    assert (
        stored[0] == "Till/cyd had stored Booked, which commits a transaction that Till/ann, Till/bob had yet to store"
    )
    assert {"Till/bob had stored Booked", "Till/ann had stored Booked, Booked"} <= set(stored[1:])


@pytest.mark.thorough
def test_so_do_its_compensation_and_its_rejection():
    with faked(is_in_stock, by=sold_out):
        deaths = killed_everywhere(to(sale, "s").start(30), check=has(99, 100, 100, 101), outage_s=3600)
    assert sum("commits a transaction" in boundary for boundary in deaths.boundaries) == 2

    async def check(system):
        await has(100, 100, 100, 100)(system)
        with pytest.raises(Rejected, match="not enough money"):
            await system.get(sale, "s").result()

    killed_everywhere(to(sale, "s").start(101), check=check)


@pytest.mark.thorough
def test_the_test_itself_can_use_transactions():
    async def prepare(system):
        await system.atomically(system.get(Till, "bob").take(10), system.get(Till, "ann").put(10))

    async def audit(system):
        for _ in range(5):
            total = sum(await system.atomically(*(system.get(Till, id).cents() for id in ("ann", "bob", "cyd"))))
            assert total in (300, 299)
        await system.atomically(system.get(Till, "cyd").take(7), system.get(Till, "ann").put(7), idempotency_key="k")

    killed_everywhere(to(sale, "s").start(30), before=prepare, meanwhile=audit, check=has(86, 118, 95, 101))


@pytest.mark.slow
@pytest.mark.heavy
def test_a_replay_shows_the_calls_of_a_transaction_that_differs():
    with pytest.raises(AssertionError, match=r"(?s)not deterministic.*atomically\(.*Till/ann\.put\(1\)"):
        replayed_everywhere(to(by_hash, "h").start())


@pytest.mark.parametrize("sends", [False, True])
def test_a_handler_cannot_begin_a_transaction(sends):
    with pytest.raises(AssertionError, match=r"(?s)TypeError.*transaction.*@workflow"):
        given(Till).when(lambda till: till.move("bob", sends=sends)).replies(None)


def test_a_transaction_is_not_the_call_of_one_entity():
    def both():
        return atomically(to(Till, "ann").take(1), to(Till, "bob").put(1))

    for misuse in (
        lambda: given(Till).when(lambda _: both()),
        lambda: given(Till).when(lambda till: till.put(1)).sends(both()),
        lambda: killed_everywhere(both()),
    ):
        with pytest.raises(TypeError, match=r"atomically\(Till/ann\.take\(1\), Till/bob\.put\(1\)\).*actor_system"):
            misuse()
