"""A fork does not give back the seats that another run's payment stands for."""

import asyncio

import pytest

from actorkit import Rejected, Run, step, workflow
from tests.workflow.kit import Approval, act, effects, no_effects, reaches, restarted, take_back  # noqa: F401

bank = {}


@pytest.fixture(autouse=True)
def working_bank():
    bank.update(declines=False)


@step(name="paid-charge")
async def charge() -> None:
    if bank["declines"]:
        raise Rejected("declined")
    effects.append("charged")


@workflow(name="paid-order")
async def order(run: Run, style: str) -> None:
    if style == "undo":
        await run.do(act("seats"), undo=take_back("seats"))
        await run.do(charge(), undo=take_back("charged"))
    else:
        await act("seats")
        try:
            await (run.get(charge, f"{run.id}-charge")() if style == "child" else charge())
        except Rejected:
            await take_back("seats")
            raise
    await run.wait(Approval)


async def paid(system, style, end):
    """Return a run that has ended after its charge. From then on, the bank declines."""
    run = system.get(order, "order-1")
    await run.start(style)
    await asyncio.sleep(20)
    await (run.terminate() if end == "terminated" else run.signal(Approval()))
    await asyncio.sleep(20)
    bank["declines"] = True
    return run


async def test_a_fork_that_would_leave_a_finished_step_uncompensated_needs_force(actor_system):
    run = await paid(await actor_system(), "undo", "terminated")
    with pytest.raises(Rejected, match="paid-charge#1"):
        await run.fork(step="paid-charge")
    assert effects == ["seats", "charged"]
    await reaches(await run.fork(step="paid-charge", force=True), "refused")
    assert effects == ["seats", "charged", "not seats"]


@pytest.mark.parametrize("end", ["done", "terminated"])
@pytest.mark.parametrize("style", ["except", "child"])
async def test_a_fork_and_its_forks_are_held_before_they_handle_an_error(actor_system, style, end):
    system = await actor_system(charge.job.runs)
    name = "job.paid-charge/order-1-charge ends" if style == "child" else "paid-charge"
    await (await paid(system, style, end)).fork("order-2", step=name)
    system = await restarted(actor_system, system)
    fork = system.get(order, "order-2")
    assert "take_back#1" in (await reaches(fork, "held")).why
    await fork.terminate()
    second = await fork.fork("order-3", step="take_back")
    assert "take_back#1" in (await reaches(second, "held")).why
    assert effects == ["seats", "charged"]


async def test_force_lets_the_fork_of_a_successful_run_handle_an_error(actor_system):
    run = await paid(await actor_system(), "except", "done")
    await reaches(await run.fork(step="paid-charge", force=True), "refused")
    assert effects == ["seats", "charged", "not seats"]


async def test_such_a_fork_still_compensates_its_own_steps(actor_system):
    run = await paid(await actor_system(), "undo", "done")
    bank["declines"] = False
    fork = await run.fork(step="paid-charge")
    await reaches(fork, "waiting")
    await fork.cancel()
    await reaches(fork, "refused")
    assert effects == ["seats", "charged", "charged", "not charged"]
