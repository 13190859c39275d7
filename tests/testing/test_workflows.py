"""The kit for workflows: what it finds, and what it says then."""

import inspect
import re
from collections.abc import Callable
from typing import Any

import pytest

from actorkit import ActorSystem, Rejected, step_key
from actorkit.testing import ActorSystems, faked, given, killed_everywhere, replayed_everywhere, to
from tests.testing import transfers
from tests.testing.transfers import Approval, Purse, approved, charge, transfer


async def money(system: ActorSystem, *expected: int) -> None:
    """What ann and bob have, without any hold on it."""
    assert [await system.get(Purse, name).cents() for name in ("ann", "bob")] == [(cents, 0) for cents in expected]


# --------------------------------------------------------------------------------------------------------------- killed


def test_a_workflow_is_killed_at_each_boundary_and_its_functions_are_told_apart() -> None:
    deaths = killed_everywhere(to(transfer, "t").start("ann", "bob", 30), check=lambda system: money(system, 70, 130))
    assert (deaths.twice, deaths.unkeyed, deaths.never) == (("charge", "mail"), ("mail",), ())
    # The run's beginning and end, two holds and two confirmations, each function, one of which waits in between.
    assert {"tests.transfer/t had stored Began", "charge was running", "charge had returned"} <= set(deaths.boundaries)
    assert sum("tests.purse/" in boundary for boundary in deaths.boundaries) == 4
    assert str(deaths) == (
        f"tests.transfer/t finished after each of {len(deaths.boundaries)} crashes. Step functions that can run\n"
        "    twice, under the same step_key():  charge\n"
        "    twice, without a step_key():       mail\n"
        "    never:                             none"
    )


@pytest.mark.thorough
def test_also_while_it_is_undone() -> None:
    async def nothing_has_moved(system: ActorSystem) -> None:
        assert await system.get(Purse, "ann").cents() == (100, 0)
        with pytest.raises(Rejected, match="not enough money"):
            await system.get(transfer, "t").result()

    deaths = killed_everywhere(to(transfer, "t").start("ann", "bob", -150), check=nothing_has_moved)
    assert any("tests.purse/ann had stored tests.purse-settled" in boundary for boundary in deaths.boundaries)


@pytest.mark.thorough
@pytest.mark.heavy
@pytest.mark.parametrize(("is_given", "left"), [(True, 99), (False, 100)])
def test_the_world_around_it_sends_signals_and_a_month_passes_at_once(is_given: bool, left: int) -> None:
    async def decide(system: ActorSystem) -> None:
        await system.get(approved, "t").signal(Approval(is_given))

    killed_everywhere(to(approved, "t").start("ann"), meanwhile=decide, check=lambda system: money(system, left, 100))


def test_a_function_that_an_outage_keeps_from_acting_is_named() -> None:
    deaths = killed_everywhere(to(transfers.patient, "t").start(), outage_s=3600)
    assert (deaths.unkeyed, deaths.never) == ((), ("charge",))
    assert killed_everywhere(to(transfers.patient, "t").start()).never == ()


def test_a_check_that_fails_says_after_which_death() -> None:
    ended = 0

    async def check(_: ActorSystem) -> None:
        nonlocal ended
        ended += 1
        assert ended < 3

    with pytest.raises(AssertionError) as broken:
        killed_everywhere(to(transfer, "t").start("ann", "bob", 30), check=check)
    [note] = broken.value.__notes__
    assert re.fullmatch(r"after crash 2 of \d+, when tests.purse/ann had stored tests.purse-held", note)
    # Whoever reads it sees the test's own lines.
    assert [entry.frame.code.name for entry in broken.traceback][-1] == "check"


@pytest.mark.thorough
@pytest.mark.heavy_cases("<lambda>-tests.approved/t does not*")
@pytest.mark.parametrize(
    ("start", "why"),
    [
        (
            lambda: to(transfers.held, "t").start(),
            r"tests.held/t is held: LookupError: lost the key, at .*transfers",
        ),
        (lambda: to(approved, "t").start("ann"), "tests.approved/t does not finish: it is waiting, at signal Approval"),
    ],
)
def test_a_run_that_does_not_end_says_why(start: Callable[[], Any], why: str) -> None:
    with pytest.raises(AssertionError, match=why):
        killed_everywhere(start())


@pytest.mark.thorough
def test_a_step_that_fails_again_and_again_ends_the_test() -> None:
    async def fail(cents: int) -> str:
        raise ConnectionError("nobody is there")

    with faked(charge, by=fail), pytest.raises(AssertionError, match=r"past charge.*nobody is there"):
        killed_everywhere(to(transfer, "t").start("ann", "bob", 30))


def test_runs_that_share_something_are_told_from_runs_that_are_broken() -> None:
    charged: list[int] = []

    async def charge_once(cents: int) -> str:
        charged.append(cents)
        if len(charged) > 1:
            raise Rejected("charged before")
        return ""

    with (
        faked(charge, by=charge_once),
        pytest.raises(AssertionError, match=r"without a crash.*`before`"),
    ):
        killed_everywhere(to(transfer, "t").start("ann", "bob", 30))


async def test_it_has_a_loop_of_its_own(actor_system: ActorSystems) -> None:
    await actor_system()
    with pytest.raises(RuntimeError, match="not async"):
        killed_everywhere(to(transfer, "t").start("ann", "bob", 30))


# ------------------------------------------------------------------------------------------------------------- replayed


def line_of(text: str) -> str:
    """Where it stands in the module of the workflows."""
    lines = inspect.getsource(transfers).splitlines()
    [number] = [number for number, line in enumerate(lines, 1) if text in line]
    return f"transfers.py:{number}  "


@pytest.mark.thorough
@pytest.mark.heavy
def test_a_body_that_depends_on_its_history_alone_is_replayed_in_other_processes() -> None:
    replayed_everywhere(to(transfer, "t").start("ann", "bob", 30))


@pytest.mark.thorough
def test_a_body_that_depends_on_hashes_is_found_with_the_line() -> None:
    with pytest.raises(AssertionError) as found:
        replayed_everywhere(to(transfers.ordered_by_hash, "t").start())
    told = str(found.value)
    assert "PYTHONHASHSEED=" in told
    assert re.search(r"at first  tests.purse/\w+.hold\('t', 1\)  .*transfers.py:\d+\n +then  ", told)


def test_a_body_that_remembers_is_found_with_the_step_that_it_comes_to() -> None:
    with pytest.raises(AssertionError, match=r"same process.*after tests.purse/ann.hold#1:") as found:
        replayed_everywhere(to(transfers.counted, "t").start())
    assert re.search(r"hold\('t/2', 1\)  .*\n +then +tests.purse/ann.hold\('t/3', 1\)", str(found.value))


@pytest.mark.parametrize("tool", [killed_everywhere, replayed_everywhere])
def test_clocks_randomness_files_and_the_environment_are_found_in_bodies_with_their_lines(
    tool: Callable[[Any], object],
) -> None:
    with pytest.raises(AssertionError) as found:
        tool(to(transfers.reaching_out, "t").start())
    _, *lines = str(found.value).splitlines()
    expected = [
        line_of("    time.time()") + "time.time: use run.now",
        line_of("    random.random()") + "random.random: use run.random or run.new_id()",
        line_of("uuid.uuid4()") + "uuid.uuid4: use run.random or run.new_id()",
        line_of("os.environ") + "os.environ: move it into a function marked with @step",
        line_of("open(os.devnull)") + "builtins.open: move it into a function marked with @step",
    ]
    assert [line.rpartition("/")[2].partition(",")[0] for line in lines] == expected


# --------------------------------------------------------------------------------------------------------------- faked


async def test_a_fake_is_called_as_the_function_would_be(actor_system: ActorSystems) -> None:
    calls: list[tuple[str, int]] = []

    async def fake(cents: int) -> str:
        calls.append((step_key(), cents))
        if len(calls) < 3:
            raise OSError("the bank does not answer")
        return "paid"

    system = await actor_system(Purse)
    with faked(charge, by=fake):
        await system.get(transfer, "t")("ann", "bob", 30)
    assert calls == [(calls[0][0], 30)] * 3
    assert charge.function is not fake


# -------------------------------------------------------------------------------------------- commands that start runs


def test_a_sentence_names_the_run_that_a_command_starts() -> None:
    given(Purse).when(lambda ann: ann.give("bob", 5)).sends(to(transfer, "gift to bob").start("id", "bob", 5))
