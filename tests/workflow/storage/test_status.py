"""What is to be seen of a run from outside, while it runs and afterwards."""

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from actorkit import ActorSystem, Rejected, Run, step, workflow
from actorkit.cli.main import main
from actorkit.testing import ActorSystems
from tests.workflow.kit import assert_names


@workflow
async def sold_out(run: Run) -> None:
    raise Rejected("sold out")


async def test_a_refused_run_says_why_in_its_status_and_in_the_table_of_runs(actor_system: ActorSystems) -> None:
    system = await actor_system()
    run = system.get(sold_out, "o-1")
    with pytest.raises(Rejected, match="sold out"):
        await run()
    status = await run.status()
    assert (status.phase, status.why) == ("refused", "sold out")
    [row] = await system.store.read_runs("sold_out", "refused", limit=9)
    assert row.why == "sold out"


@step
async def pack(times: int) -> int:
    if times > 1:
        raise Rejected("too heavy")
    return times


@step
async def unpack(times: int) -> None:
    pass


@workflow
async def parcel(run: Run, other: str) -> None:
    await run.do(pack(1), undo=unpack)
    run.get(sold_out, other)
    await pack(2)


async def test_a_held_run_names_its_step_and_its_own_line_and_that_a_cancellation_waits(
    actor_system: ActorSystems,
) -> None:
    system = await actor_system()
    run = system.get(parcel, "p")
    for call in (run.start(""), run.cancel()):
        await call
        while (status := await run.status()).phase != "held":
            await asyncio.sleep(0.01)
        assert f"at {__file__}:" in status.why
    assert "was cancelled" in status.why
    assert [row.step for row in await system.store.read_runs("parcel", "held", limit=9)] == ["pack"]


async def test_a_refused_run_is_found_by_its_step_and_has_a_history_that_one_can_read(tmp_path: Path) -> None:
    journal = f"sqlite:///{tmp_path}/runs.db"

    async def actorkit(*arguments: str) -> Result:
        return await asyncio.to_thread(CliRunner().invoke, main, arguments, env={"ACTORKIT_JOURNAL": journal})

    async with ActorSystem(journal) as system:
        with pytest.raises(Rejected):
            await system.get(parcel, "p")("o-1")
        assert "parcel/p" in (await actorkit("runs", "--failed", "--step", "pack")).stdout
        history = await actorkit("history", "parcel/p")
        assert "arguments={'other': 'o-1'}" in history.stdout
        assert "{'step': 'pack', 'refusal': 'too heavy'}" in history.stdout
        assert "without states" not in history.output
        retried = await actorkit("runs", "retry", "parcel/p", "parcel/none")
        assert retried.exit_code == 1
        assert_names(retried.output, "parcel/p: ", "finished", "parcel/none")
        assert_names(retried.output, "parcel/none: ", "no run")
