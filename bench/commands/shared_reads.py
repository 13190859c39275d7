"""Payments to one shop that read one price list, and callers that count up one counter, on virtual time."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from actorkit import ActorSystem, State, StateActor, Transaction, Unavailable, command, query
from actorkit.testing.simulation import NodeSettings, World

PAYERS = 64
PAYMENTS_EACH = 40
WRITE_EVERY_S = 0.05
COUNTING_S = 20.0


class Cents(State):
    cents: int = 0


class Till(StateActor[Cents], name="bench.shared_reads.Till"):
    @command
    def move(self, cents: int) -> None:
        self.state.cents += cents

    @query
    def cents(self) -> int:
        return self.state.cents


async def warm_up(system: ActorSystem) -> None:
    """Turn the journal's features on."""
    await system.get(Till, "prices").move(1)
    await system.transact(pay, "first")


def timed[T](work: Callable[[ActorSystem], Coroutine[Any, Any, T]]) -> tuple[T, float]:
    """Return the result of ``work`` on one simulated node, and its virtual seconds."""

    async def story(world: World) -> tuple[T, float]:
        await world.up()
        node = world.node("node-1")
        assert node.system is not None
        await world.spawn(node.process, warm_up(node.system), name="warm-up")
        began_s = world.loop.now_s
        result = await world.spawn(node.process, work(node.system), name="work")
        return result, world.loop.now_s - began_s

    return World(1, NodeSettings(entities=[Till])).run(story)


async def pay(tx: Transaction, payer: str) -> None:
    await tx.get(Till, "prices").cents()
    tx.add(tx.get(Till, payer).move(-1), tx.get(Till, "shop").move(1))


async def payments(way: str, has_writer: bool, system: ActorSystem) -> float:
    """Make all payments. Return the longest call of the price list's writer."""

    async def payer(name: str) -> None:
        for _ in range(PAYMENTS_EACH):
            if way == "transact":
                await system.transact(pay, name, deadline_s=60)
                continue
            calls: list[Any] = [system.get(Till, name).move(-1), system.get(Till, "shop").move(1)]
            if way == "atomically":
                calls.append(system.get(Till, "prices").cents())
            await system.atomically(*calls, deadline_s=60)

    now = asyncio.get_running_loop().time
    paying = asyncio.gather(*(payer(f"payer-{number}") for number in range(PAYERS)))
    longest_s = 0.0
    while has_writer and not paying.done():
        await asyncio.sleep(WRITE_EVERY_S)
        began_s = now()
        await system.get(Till, "prices").move(1)
        longest_s = max(longest_s, now() - began_s)
    await paying
    return longest_s


async def count_up(tx: Transaction) -> None:
    number = await tx.get(Till, "counter").cents()
    tx.add(tx.get(Till, "counter").move(1), tx.get(Till, f"order-{number}").move(1))


async def counting(callers: int, system: ActorSystem) -> tuple[list[float], int]:
    """Return the time of each transaction, and the number that has missed the default deadline."""
    now = asyncio.get_running_loop().time
    until_s = now() + COUNTING_S
    times_s: list[float] = []
    missed = 0

    async def caller() -> None:
        nonlocal missed
        while now() < until_s:
            began_s = now()
            try:
                await system.transact(count_up)
            except Unavailable:
                missed += 1
            times_s.append(now() - began_s)

    await asyncio.gather(*(caller() for _ in range(callers)))
    return times_s, missed


def main() -> None:
    _, plain_s = timed(partial(payments, "without a query", False))
    print(f"without a query: {PAYERS * PAYMENTS_EACH / plain_s:.0f} payments a second")
    for way in ("atomically", "transact"):
        _, reading_s = timed(partial(payments, way, False))
        longest_s, _ = timed(partial(payments, way, True))
        print(f"{way}: {plain_s / reading_s:.3f} of that rate; the writer's longest call {longest_s * 1000:.0f} ms")
    for callers in (8, 64):
        (times_s, missed), took_s = timed(partial(counting, callers))
        rate = (len(times_s) - missed) / took_s
        print(f"{callers} callers on one counter: {rate:.0f} a second, longest {max(times_s):.1f} s, {missed} missed")


if __name__ == "__main__":
    main()
