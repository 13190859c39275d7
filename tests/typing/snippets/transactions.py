"""What editors and type checkers know of transactions. Only the marked lines may be reported."""

# pyright: strict

from collections.abc import Coroutine
from typing import Any, assert_type

from actorkit import (
    ActorSystem,
    Client,
    Rejected,
    Reply,
    Run,
    Transaction,
    atomically,
    inject,
    step,
    step_key,
    step_system,
)
from tests.typing.snippets.pool import Pool


async def from_a_system(system: ActorSystem, pools: list[Pool]) -> None:
    a, b = system.get(Pool, "a"), system.get(Pool, "b")
    assert_type(await atomically(a.reserve(1)), tuple[str])
    assert_type(await atomically(a.reserve(1), b.release("r")), tuple[str, int])
    assert_type(await system.atomically(a.reserve(1), b.free(), idempotency_key="k", deadline_s=2), tuple[str, int])
    assert_type(await system.atomically(a.free(), b.held(), b.look(1)), tuple[int, dict[str, int], str | None])
    assert_type(await atomically(*(pool.reserve(1) for pool in pools)), tuple[str, ...])
    assert_type(await system.atomically(*[pool.free() for pool in pools]), tuple[int, ...])
    try:
        reservation, free = await atomically(a.reserve(1), b.free())
    except Rejected as error:
        assert_type(error.call_index, int | None)
    else:
        assert_type((reservation, free), tuple[str, int])


async def in_a_workflow(run: Run, pools: list[Pool]) -> None:
    a, b = run.get(Pool, "a"), run.get(Pool, "b")

    def release(made: tuple[str, str]) -> Coroutine[Any, Any, object]:
        return run.atomically(a.release(made[0]), b.release(made[1]))

    assert_type(await run.atomically(a.reserve(1), b.free()), tuple[str, int])
    assert_type(await run.atomically(*(pool.reserve(1) for pool in pools)), tuple[str, ...])
    undo = run.atomically(a.release("r"), b.release("r"))
    assert_type(await run.do(run.atomically(a.reserve(1), b.free()), undo=undo), tuple[str, int])
    assert_type(await run.do(run.atomically(a.reserve(1), b.reserve(1)), undo=release), tuple[str, str])
    assert_type(await run.do(a.reserve(1), undo=undo), str)


def from_a_client(client: Client, pools: list[Pool]) -> None:
    a, b = client.get(Pool, "a"), client.get(Pool, "b")
    assert_type(client(atomically(a.reserve(1), b.free())), tuple[str, int])
    assert_type(client.atomically(a.reserve(1), b.free(), idempotency_key="k"), tuple[str, int])
    assert_type(client.atomically(*(pool.free() for pool in pools)), tuple[int, ...])


async def mistakes(system: ActorSystem, run: Run, client: Client, a: Pool, b: Pool) -> None:
    await atomically(a.reserve(1), b.free)  # error
    await system.atomically(a.reserve(1), await b.free())  # error
    await run.atomically([a.reserve(1), b.free()])  # error
    await atomically(a.reserve(1), b.free(), idempotency_key=7)  # error
    await run.do(run.atomically(a.reserve(1), b.reserve(1)), undo=a.release)  # error
    (await atomically(a.reserve(1), b.free()))[1].upper()  # error
    await client.atomically(a.reserve(1), b.free())  # error


async def look_first(tx: Transaction, id: str, quantity: int) -> int:
    pool = tx.get(Pool, id)
    free = await pool.free()
    tx.add(pool.reserve(quantity), tx.get(Pool, "other").release("r"))
    tx.add(await tx.get(Pool, "other").free())  # error
    return free


async def reserve(tx: Transaction, id: str) -> Reply[str]:
    return tx.reply_of(tx.get(Pool, id).reserve(1))


async def perhaps_move(tx: Transaction) -> Reply[tuple[int, str]] | None:
    a, b = tx.get(Pool, "a"), tx.get(Pool, "b")
    if not await b.free():
        return None
    return tx.replies_of(a.release("r"), b.reserve(1))


async def with_reads(system: ActorSystem, client: Client, a: Pool) -> None:
    assert_type(await system.transact(look_first, "a", 1), int)
    assert_type(await system.transact(reserve, "a", idempotency_key="k", anchor=a, deadline_s=2), str)
    assert_type(await system.transact(perhaps_move), tuple[int, str] | None)
    assert_type(client.transact(reserve, "a"), str)
    await system.transact(look_first, "a")  # error
    await system.transact(look_first, "a", "1")  # error
    await system.transact(reserve, "a", idempotency_key="k", anchor="a")  # error


@step
async def in_a_step(id: str, system: ActorSystem = inject(step_system)) -> str:
    return await system.transact(reserve, id, idempotency_key=step_key(), anchor=system.get(Pool, id))
