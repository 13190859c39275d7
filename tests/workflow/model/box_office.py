"""Orders that are forked from their steps, and an outside ledger that judges them.

The other modules predict each effect of a run. This one predicts none, since a fork may be rejected or held. It checks
what must hold after any actions without force: seats are given back once at most, and money is taken only for seats.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta

from hypothesis import strategies as st

from actorkit import Rejected, Run, StepFailed, step, workflow
from tests.workflow.kit import restarted

STYLES = (
    *("undo", "undo by result", "refund", "child", "shared child"),
    *("except", "except with run.id", "finally", "if", "if by result"),
)
"""The ways in which an order gives its seats back."""


@dataclass
class Ledger:
    """The outside world of one order."""

    bank: str = "stalls"
    holds: list[str] = field(default_factory=list)
    charges: int = 0
    faults: list[str] = field(default_factory=list)


ledger = Ledger()


@step(name="office-hold")
async def hold(name: str) -> str:
    ledger.holds.append(name)
    return name


@step(name="office-give-back")
async def give_back(name: str) -> None:
    if name in ledger.holds:
        ledger.holds.remove(name)
    else:
        ledger.faults.append(f"{name} gave back seats that it did not hold")


@step(name="office-charge", attempts=1)
async def charge(raises: bool = True) -> bool:
    await asyncio.sleep(1)
    while ledger.bank == "stalls":
        await asyncio.sleep(5)
    if ledger.bank == "down":
        raise OSError("the bank is down")
    if ledger.bank == "declines":
        if raises:
            raise Rejected("declined")
        return False
    ledger.charges += 1
    return True


@step(name="office-refund")
async def refund(is_paid: bool) -> None:
    ledger.charges -= is_paid


@workflow(name="office-order", keep=timedelta(hours=1))
async def order(run: Run, style: str) -> None:
    name = run.id
    if style == "undo":
        await run.do(hold(name), undo=give_back(name))
    elif style == "refund":
        await run.do(hold(name), undo=give_back)
        await run.do(charge(), undo=refund)
        return
    elif style == "undo by result":
        await run.do(hold(name), undo=give_back)
    elif style == "child":
        await run.do(run.get(hold, f"{name}-seats")(name), undo=give_back)
    elif style == "shared child":
        await run.do(run.get(hold, "seats")("seats"), undo=give_back)
    else:
        await _order_without_undo(run, style)
        return
    await charge()


async def _order_without_undo(run, style):
    name = await hold(run.id)
    is_paid = False
    if style == "finally":
        try:
            is_paid = await charge()
        finally:
            if not is_paid:
                await give_back(name)
    elif style == "if by result":
        if not await charge(raises=False):
            await give_back(name)
    elif style == "if":
        with suppress(Rejected, StepFailed):
            is_paid = await charge()
        if not is_paid:
            await give_back(name)
    else:
        try:
            await charge()
        except Rejected:
            await give_back(run.id if style == "except with run.id" else name)
            raise


_which = st.integers(0, 5)
actions = st.lists(
    st.tuples(st.just("fork"), _which, st.sampled_from(["stalls", "declines", "down", "up"]))
    | st.tuples(st.sampled_from(["fork twice", "terminate", "cancel", "rewind", "resume"]), _which, st.none())
    | st.tuples(st.sampled_from(["restart", "expire"]), st.just(0), st.none()),
    min_size=2,
    max_size=8,
)
"""Each has a kind, the run that it means, and the state of the bank from then on."""


async def faults_after(actor_system, style, first_bank, script):
    """Start one order, apply the actions, and return what the ledger objects to."""
    global ledger
    ledger = Ledger(first_bank)
    system, ids = await actor_system(hold.job.runs), ["order-0"]
    await system.get(order, ids[0]).start(style)
    await asyncio.sleep(10)
    for number, (kind, which, bank) in enumerate([("terminate", 0, None), *script]):
        ledger.bank = bank or ledger.bank
        if kind in ("restart", "expire"):
            system = await restarted(actor_system, system, down_s=7 * 86_400 * (kind == "expire"))
        else:
            with suppress(Rejected):
                await _act(system.get(order, ids[which % len(ids)]), kind, number, ids, style)
        await asyncio.sleep(10)
        # No action here takes new seats, so there are those of one order at most.
        if ledger.charges > len(ledger.holds) or len(ledger.holds) > 1:
            ledger.faults.append(f"after {kind}: {ledger.charges} charges for the seats of {ledger.holds}")
    await system.stop()
    return ledger.faults


async def _act(run, kind, number, ids, style):
    if kind == "rewind":
        await run.rewind("office-charge")
    elif not kind.startswith("fork"):
        await getattr(run, kind)()
    elif style == "refund" or (await run.status()).phase != "done" or not ledger.charges:
        # To fork a run from a successful charge without a compensation is to ask for a second one.
        new = [f"order-{number}a"]
        if kind == "fork twice":
            new.append(f"order-{number}b")
        forks = await asyncio.gather(*(run.fork(id, step="office-charge") for id in new), return_exceptions=True)
        for id, fork in zip(new, forks, strict=True):
            if not isinstance(fork, Exception):
                ids.append(id)
            elif not isinstance(fork, Rejected):
                raise fork
