"""Workflows that the tests of the testing kit kill and replay: those that are right, and one with each mistake."""

import asyncio
import os
import random
import time
import uuid

import msgspec

from actorkit import (
    Event,
    PersistentActor,
    Rejected,
    Run,
    State,
    applies,
    command,
    field,
    query,
    step,
    step_key,
    workflow,
)

__all__ = [
    "Approval",
    "Purse",
    "approved",
    "charge",
    "counted",
    "held",
    "mail",
    "ordered_by_hash",
    "patient",
    "reaching_out",
    "transfer",
]


class Held(Event, name="tests.purse-held"):
    key: str
    cents: int


class Settled(Event, name="tests.purse-settled"):
    key: str
    stays: bool


class PurseState(State):
    cents: int = 100
    holds: dict[str, int] = field(default_factory=dict[str, int])

    @applies(Held)
    def held(self, event: Held) -> None:
        self.holds[event.key] = event.cents

    @applies(Settled)
    def settled(self, event: Settled) -> None:
        cents = self.holds.pop(event.key)
        self.cents += cents if event.stays else 0


class Purse(PersistentActor[PurseState, Held | Settled], name="tests.purse"):
    @command
    def hold(self, key: str, cents: int) -> None:
        if self.state.cents + cents < 0:
            raise Rejected("not enough money")
        self.emit(Held(key, cents))

    @command
    def confirm(self, key: str) -> None:
        self.emit(Settled(key, stays=True))

    @command
    def cancel(self, key: str) -> None:
        self.emit(Settled(key, stays=False))

    @command
    def give(self, friend: str, cents: int) -> None:
        self.send(self.get(transfer, f"gift to {friend}").start(self.entity_id, friend, cents))

    @query
    def cents(self) -> tuple[int, int]:
        """Its money, and how many holds are left on it."""
        return self.state.cents, len(self.state.holds)


class Approval(msgspec.Struct, frozen=True):
    given: bool


@step
async def charge(cents: int) -> str:
    """Passes its key on, as it should."""
    await asyncio.sleep(0.01)
    return step_key()


@step
async def mail(to: str) -> None:
    """Nobody can tell two of them from one."""


@workflow(name="tests.transfer")
async def transfer(run: Run, source: str, target: str, cents: int) -> None:
    payer, payee = run.get(Purse, source), run.get(Purse, target)
    await run.do(payer.hold(run.id, -cents), undo=payer.cancel(run.id))
    await charge(cents)
    await run.do(payee.hold(run.id, cents), undo=payee.cancel(run.id))
    run.commit()
    await asyncio.gather(payer.confirm(run.id), payee.confirm(run.id))
    await mail(source)


@workflow(name="tests.approved")
async def approved(run: Run, source: str) -> None:
    """Waits for days, and then for somebody."""
    payer = run.get(Purse, source)
    await run.do(payer.hold(run.id, -1), undo=payer.cancel(run.id))
    await asyncio.sleep(30 * 24 * 3600)
    if not (await run.wait(Approval)).given:
        raise Rejected("not approved")
    await payer.confirm(run.id)


@workflow(name="tests.patient")
async def patient(run: Run) -> None:
    """Gives up after a minute, also where nobody was there meanwhile."""
    try:
        async with asyncio.timeout(60):
            await asyncio.sleep(1)
            await charge(1)
    except TimeoutError:
        await mail("nobody")


@workflow(name="tests.held")
async def held(run: Run) -> None:
    await run.get(Purse, "ann").hold(run.id, -1)
    raise LookupError("lost the key")


@workflow(name="tests.ordered-by-hash")
async def ordered_by_hash(run: Run) -> None:
    for name in {"ann", "bob", "carl", "dora", "emil"}:
        await run.get(Purse, name).hold(run.id, 1)


_before: list[str] = []


@workflow(name="tests.counted")
async def counted(run: Run) -> None:
    """Remembers what it did in another life."""
    _before.append(run.id)
    await run.get(Purse, "ann").hold(run.id, 1)
    await run.get(Purse, "ann").hold(f"{run.id}/{len(_before)}", 1)


async def _find_a_name() -> str:
    return str(uuid.uuid4())


@workflow(name="tests.reaching-out")
async def reaching_out(run: Run) -> None:
    """Does what is allowed, and what is not."""
    assert len({run.random.random(), run.new_id(), run.now}) == 3
    time.time()
    random.random()
    await _find_a_name()
    await run.get(Purse, "ann").hold(run.id, 1)
    os.environ.get("HOME")
    with open(os.devnull):  # noqa: ASYNC230 - that is what is to be found
        pass
