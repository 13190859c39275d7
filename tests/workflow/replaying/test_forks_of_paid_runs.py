"""A fork does not give back the seats that another run's payment stands for."""

import asyncio
from hashlib import sha256
from pathlib import PurePath
from string import Template

import pytest

from actorkit import Rejected, Run, step, workflow
from tests.workflow.kit import Approval, act, effects, no_effects, reaches, restarted, take_back  # noqa: F401

pytestmark = pytest.mark.thorough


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


async def test_a_forced_second_charge_is_all_that_the_fork_compensates(actor_system):
    run = await paid(await actor_system(), "undo", "done")
    bank["declines"] = False
    with pytest.raises(Rejected, match=r"repeat.*paid-charge#1"):
        await run.fork(step="paid-charge")
    fork = await run.fork(step="paid-charge", force=True)
    await reaches(fork, "waiting")
    await fork.cancel()
    await reaches(fork, "refused")
    assert effects == ["seats", "charged", "charged", "not charged"]


@workflow(name="paid-quick")
async def quick(run: Run) -> None:
    await act("seats")
    await act("price")
    await run.do(charge(), undo=take_back("charged"))
    run.commit()


async def test_a_compensation_counts_although_it_was_never_stored_as_pending(actor_system):
    run = (await actor_system()).get(quick, "order-1")
    await run()
    with pytest.raises(Rejected, match=r"repeat.*paid-charge#1"):
        await run.fork(step="act")
    await (await run.fork()).result()
    assert effects == ["seats", "price", "charged"] * 2


@step(name="paid-ask")
async def ask_bank() -> str:
    return "declined" if bank["declines"] else "paid"


async def _give_back():
    await take_back("seats")


async def _by_if(run):
    if await ask_bank() == "declined":
        await asyncio.sleep(1)
        await _give_back()


async def _by_return(run):
    if await ask_bank() == "paid":
        return
    await take_back("seats")


async def _in_task(run):
    if await ask_bank() == "declined":
        await asyncio.gather(_give_back())


async def _by_child(run):
    if await ask_bank() == "declined":
        await run.get(take_back, run.id)("seats")


async def _guarded(run):
    if not await ask_bank():
        raise Rejected("no answer")
    await take_back("reminder")


async def _after_handler(run):
    try:
        await ask_bank()
    except Rejected:
        return
    await take_back("reminder")


_ENDS = {each.__name__: each for each in (_by_if, _by_return, _in_task, _by_child, _guarded, _after_handler)}


@workflow(name="paid-branching")
async def branching(run: Run, end: str) -> None:
    await act("seats")
    if end:
        await _ENDS[end](run)


@pytest.mark.parametrize("end", ["_by_if", "_by_return", "_in_task", "_by_child"])
async def test_a_step_behind_a_condition_may_have_reversed_a_copied_one(actor_system, end):
    run = (await actor_system(take_back.job.runs)).get(branching, "order-1")
    bank["declines"] = True
    await run(end)
    with pytest.raises(Rejected, match=r"reversed.*take_back"):
        await run.fork(step="paid-ask")


@pytest.mark.parametrize("end", ["_guarded", "_after_handler"])
async def test_a_step_that_every_successful_run_takes_is_no_reversal(actor_system, end):
    run = (await actor_system()).get(branching, "order-1")
    await run(end)
    await (await run.fork(step="paid-ask")).result()
    assert effects == ["seats", "not reminder", "not reminder"]


@workflow(name="paid-adjusting")
async def adjusting(run: Run, rounds: int) -> None:
    for _ in range(rounds):
        await act("+1")
        if await ask_bank() == "declined":
            await act("-1")


@pytest.mark.parametrize("rounds", [1, 2])
async def test_a_step_behind_a_condition_may_have_reversed_one_of_the_same_name(actor_system, rounds):
    run = (await actor_system()).get(adjusting, "order-1")
    bank["declines"] = True
    await run(rounds)
    with pytest.raises(Rejected, match=f"reversed.*act#{2 * rounds}"):
        await run.fork(step=f"paid-ask#{rounds}")


@workflow(name="paid-looping")
async def looping(run: Run) -> None:
    for _ in range(3):
        if await ask_bank() == "paid":
            await act("ship")


@pytest.mark.parametrize("name", ["paid-ask#2", "act#1", "act#2"])
async def test_a_loop_that_continues_the_work_is_no_reversal(actor_system, name):
    run = (await actor_system()).get(looping, "order-1")
    await run()
    await (await run.fork(step=name)).result()


@workflow(name="paid-hidden-id")
async def hidden_id(run: Run, how: str) -> None:
    async def use(function):
        if how == "hash":
            await function(sha256(run.id.encode()).hexdigest())
        elif how == "variable":
            name = run.id
            await run.step(function.name, lambda: function.declared(name))
        else:
            await run.step(function.name, lambda: function.declared(run.id))

    await use(act)
    await run.wait(Approval)
    await use(take_back)


@pytest.mark.parametrize("how", ["hash", "variable", "attribute"])
async def test_a_hashed_or_captured_id_holds_the_fork(actor_system, how):
    run = (await actor_system()).get(hidden_id, "order-1")
    await run.start(how)
    await reaches(run, "waiting")
    await run.terminate()
    fork = await run.fork("order-2", step="signal Approval")
    await fork.signal(Approval())
    assert "run.original_id" in (await reaches(fork, "held")).why
    assert len(effects) == 1


class Names:
    def __init__(self, name):
        self._name = name


KEEPERS = {
    "list": (lambda name: [name], lambda kept: kept[0]),
    "nested": (lambda name: {"children": [{"id": name}]}, lambda kept: kept["children"][0]["id"]),
    "long list": (lambda name: [*range(200), name], lambda kept: kept[-1]),
    "very long list": (lambda name: [*range(5_000), name], lambda kept: kept[-1]),
    "key": (lambda name: {name: 1}, min),
    "bytes": (str.encode, bytes.decode),
    "path": (PurePath, str),
    "object": (Names, lambda kept: kept._name),
    "library's object": (Template, lambda kept: kept.template),
}
"""Ways to keep a text, and to get it back."""


@workflow(name="paid-named-child")
async def named_child(run: Run, how: str) -> None:
    async def use(function):
        if how == "second read":
            text = sha256(run.id.encode()).hexdigest()
            await run.get(act, f"{run.id}-{function.name}")("child")
            await function(text)
        elif how.startswith("only children"):
            _rows = [{"n": n} for n in range(2_000 if "rows" in how else 0)]
            await asyncio.gather(*(run.get(act, f"{run.id}-{function.name}-{n}")("child") for n in range(2)))
            await function("seats")
        elif how in KEEPERS:
            keep, take = KEEPERS[how]
            kept = keep(f"{run.id}-{function.name}")
            await run.get(act, take(kept))("child")
            await function(sha256(take(kept).encode()).hexdigest())
        else:
            id = run.id
            await run.get(act, f"{id}-{function.name}")("child")
            if how == "hash":
                await function(sha256(id.encode()).hexdigest())
            else:
                await run.step(function.name, lambda: function.declared(id))

    await use(act)
    await run.wait(Approval)
    await use(take_back)


@pytest.mark.parametrize("how", ["hash", "closure", "second read", "only children", "only children and rows", *KEEPERS])
async def test_an_id_that_names_a_child_still_counts_if_the_function_keeps_it(actor_system, how):
    run = (await actor_system(act.job.runs)).get(named_child, "order-1")
    await run.start(how)
    await asyncio.sleep(20)
    await run.terminate()
    fork = await run.fork("order-2", step="signal Approval")
    await fork.signal(Approval())
    await asyncio.sleep(20)
    status = await fork.status()
    if how.startswith("only children"):
        assert status.phase == "done"
    else:
        assert "take_back#1 may depend" in status.why


@workflow(name="paid-sharing")
async def sharing(run: Run, child: str) -> None:
    await run.do(run.get(act, child or f"{run.id}-seats")("seats"), undo=take_back)
    await run.wait(Approval)
    await charge()


async def decided(run, *, declines):
    bank["declines"] = declines
    await run.signal(Approval())
    await asyncio.sleep(20)
    return await run.status()


@pytest.mark.parametrize("child", ["seats", "order-1"])
async def test_only_one_fork_from_the_start_gets_a_shared_child(actor_system, child):
    run = (await actor_system()).get(sharing, "order-1")
    await run.start(child)
    await reaches(run, "waiting")
    await run.terminate()
    first = await run.fork()
    assert (await decided(first, declines=True)).phase == "refused"
    for _ in range(2):
        run = await run.fork()
        assert f"job.act/{child}" in (await decided(run, declines=False)).why
        await run.terminate()
    assert (await decided(await first.fork(), declines=False)).phase == "done"
    assert effects == ["seats", "not seats", "seats", "charged"]


@pytest.mark.parametrize(("child", "phase"), [("seats", "held"), ("", "refused")])
async def test_a_fork_never_compensates_the_child_of_a_successful_run(actor_system, child, phase):
    run = (await actor_system()).get(sharing, "order-1")
    await run.start(child)
    await decided(run, declines=False)
    assert (await decided(await run.fork("order-2"), declines=True)).phase == phase
    assert effects.count("seats") - effects.count("not seats") == 1
