"""Who is a member: nodes that come, die, stand still and do not reach each other, over a store that may be away."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.cluster.village import Village, now
from tests.support.tiers import slow_after

SEEDS = slow_after(4, range(10), long_after=4)


@pytest.mark.parametrize("seed", SEEDS)
def test_all_that_open_the_journal_are_one_cluster(seed: int) -> None:
    village = Village(seed, "a", "b", "c")
    assert village.run_until(lambda: village.agree("abc"), within_s=1.0) < 1.0


@pytest.mark.parametrize("seed", SEEDS)
def test_who_dies_is_gone_within_the_time_of_a_lease_and_nobody_else(seed: int) -> None:
    village = Village(seed, "a", "b", "c")
    village.run(5 + village.random.random())
    village.kill("b")
    valid_until_s = village.villagers["b"].valid_until_s
    assert village.run_until(lambda: village.agree("ac"), within_s=4.0) < 3.8
    assert village.now_s > valid_until_s, "it could still have answered from memory"
    village.run(10)
    assert not village.villagers["a"].excluded
    assert not village.villagers["c"].excluded


@pytest.mark.thorough
@pytest.mark.parametrize("away_s", [1.0, 2.0, 5.0, 20.0])
@pytest.mark.parametrize("seed", SEEDS)
def test_nobody_is_blamed_because_the_store_was_away(seed: int, away_s: float) -> None:
    village = Village(seed, "a", "b", "c")
    village.run(3 + village.random.random())
    village.store_up = False
    village.run(away_s)
    village.store_up = True
    village.run(10)
    assert village.agree("abc")
    assert not any(villager.excluded for villager in village.living)


@pytest.mark.parametrize("seed", SEEDS)
def test_who_is_cut_off_from_the_others_goes_and_comes_back(seed: int) -> None:
    village = Village(seed, "a", "b", "c")
    village.run(5)
    cut = village.random.choice("abc")
    for other in {*"abc"} - {cut}:
        village.close(cut, other)
    village.run_until(lambda: bool(village.villagers[cut].excluded), within_s=6.0)
    village.run(1)
    left = {*"abc"} - {cut}
    assert village.agree(left)
    village.run(10)
    assert village.agree(left), "it stays out while it does not reach the others"
    assert not any(village.villagers[other].excluded for other in left)
    village.open()
    village.run(3)
    assert village.agree("abc")


def test_of_two_that_do_not_reach_each_other_the_younger_goes() -> None:
    village = Village(1, "a")
    village.run(1)
    village.enter("b")
    village.run(1)
    village.enter("c")
    village.run(3)
    village.close("a", "b")
    village.run(10)
    assert village.agree("ac")
    assert [bool(village.villagers[name].excluded) for name in "abc"] == [False, True, False]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", SEEDS)
def test_where_no_two_reach_each_other_the_eldest_goes_on(seed: int) -> None:
    village = Village(seed, "a")
    village.run(1)
    for name in "bcd":
        village.enter(name)
    village.run(3)
    for one, other in ("ab", "ac", "ad", "bc", "bd", "cd"):
        village.close(one, other)
    village.run(12)
    assert village.agree("a")
    village.open()
    village.run(3)
    assert village.agree("abcd")


def test_one_that_is_started_again_takes_the_place_of_its_former_life() -> None:
    village = Village(2, "a", "b")
    village.run(3)
    village.kill("b")
    village.run(0.5)
    again = village.enter("b")
    village.run(1)
    assert "same name" in again.core.joining_state or "cannot reach" in again.core.joining_state
    village.run_until(lambda: village.agree("ab"), within_s=4.0)


def test_one_that_has_stood_still_joins_again_as_another() -> None:
    village = Village(3, "a", "b")
    village.run(3)
    still = village.villagers["b"]
    before = still.core.myself.node
    still.asking = True  # What it has to say does not leave any more.
    village.run_until(lambda: len(village.villagers["a"].up) == 1, within_s=5.0)
    still.asking = False
    village.run(1)
    assert still.excluded
    assert village.agree("ab")
    assert still.core.myself.node != before


@pytest.mark.long
def test_a_hundred_nodes_of_which_ten_die_while_ten_others_join() -> None:
    names = [f"n{number:03}" for number in range(100)]
    village = Village(4, *names)
    village.run_until(lambda: village.agree(names), within_s=10.0)
    village.run(5)
    before = village.heartbeats
    village.run(10)
    assert village.heartbeats - before <= 100 * 10 * 1.1, "more than one statement a second and node"
    for name in names[:10]:
        village.kill(name)
    new = [f"m{number}" for number in range(10)]
    for name in new:
        village.enter(name)
    took_s = village.run_until(lambda: village.agree([*names[10:], *new]), within_s=10.0)
    assert took_s < 5.0
    assert not any(villager.excluded for villager in village.living)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    seed=st.integers(0, 1 << 30),
    steps=st.lists(
        st.tuples(
            st.sampled_from(["kill", "enter", "close", "open", "store", "wait"]), st.integers(0, 5), st.integers(0, 5)
        ),
        max_size=12,
    ),
)
def test_after_healing_all_who_live_are_one_cluster(seed: int, steps: list[tuple[str, int, int]]) -> None:
    names = "abcde"
    village = Village(seed, *names)
    for what, one, other in steps:
        name, peer = names[one % 5], names[other % 5]
        if what == "kill":
            village.kill(name)
        elif what == "enter" and not village.villagers[name].running:
            village.enter(name)
        elif what == "close" and name != peer:
            village.close(name, peer)
        elif what == "open":
            village.open()
        elif what == "store":
            village.store_up = not village.store_up
        village.run(one * 0.7)
    village.open()
    village.store_up = True
    if not village.living:
        village.enter("a")
    village.run(12)
    assert village.agree(villager.name for villager in village.living)


def test_what_changes_while_an_answer_is_on_its_way_is_looked_at_at_once() -> None:
    village = Village(5, "a", "b")
    village.run(3)
    core = village.villagers["a"].core
    village.villagers["a"].asking = True  # From here on the test does it.
    said = core.heartbeat(village.now_s)
    present = now(village.store.heartbeat(said.member, said.record))
    core.refresh(village.now_s)
    core.answered(village.now_s + 0.01, present)
    assert core.wake_s <= village.now_s + 0.02


def test_nodes_that_say_that_they_are_at_one_address_are_known_by_name() -> None:
    village = Village(1, "a", "b")
    village.run(3)
    village.enter("c", address="a")
    village.run(1)
    assert [villager.core.shared_addresses for villager in village.living] == [{"a": ("a", "c")}] * 3


def test_one_that_has_died_leaves_its_address_to_another() -> None:
    village = Village(1, "a", "b")
    village.run(3)
    village.kill("a")
    village.enter("c", address="a")
    for _ in range(100):
        village.run(0.1)
        assert not any(villager.core.shared_addresses for villager in village.living)
