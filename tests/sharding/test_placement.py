"""Placement: the same everywhere, even, and stable while nodes come and go."""

import random
import statistics
import time
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorkit.sharding.placement import LOAD_SLACK, place
from tests.support.tiers import slow_after

pytestmark = pytest.mark.thorough

NAMES = st.text(min_size=1, max_size=12)
MEMBERS = st.lists(NAMES, unique=True, min_size=1, max_size=20)
PARTITIONS = st.one_of(st.just(1), st.integers(2, 64))


def some(count: int, rng: random.Random) -> list[str]:
    return [f"node-{rng.getrandbits(40):x}" for _ in range(count)]


def moved(before: list[str], after: list[str]) -> int:
    return sum(old != new for old, new in zip(before, after, strict=True))


def most_partitions(owners: list[str], partitions: int) -> int:
    pairs = {(owner, shard % partitions) for shard, owner in enumerate(owners)}
    return max(Counter(owner for owner, _ in pairs).values())


def spread(owners: list[str], members: list[str]) -> float:
    """The standard deviation of the members' loads, as a fraction of the fair share."""
    loads = Counter(owners)
    return statistics.pstdev(loads[name] for name in members) * len(members) / len(owners)


@given(MEMBERS, st.integers(1, 300), PARTITIONS, st.randoms(use_true_random=False))
def test_every_node_finds_the_same_owners_in_whatever_order_it_knows_the_members(
    members: list[str], shards: int, partitions: int, rng: random.Random
) -> None:
    shuffled = rng.sample(members, len(members))
    owners = place(shards, members, partitions)
    assert place(shards, shuffled, partitions) == owners
    assert place(shards, shuffled + members, partitions) == owners


@given(
    MEMBERS | st.integers(1, 400).map(lambda count: some(count, random.Random(count))), st.integers(1, 300), PARTITIONS
)
def test_every_shard_has_an_owner_and_nobody_more_than_there_is_room_for(
    members: list[str], shards: int, partitions: int
) -> None:
    owners = place(shards, members, partitions)
    assert len(owners) == shards
    for name in set(owners):
        assert name in members
        assert owners.count(name) < (1 + LOAD_SLACK) * shards / len(members) + 1


def test_the_owners_are_the_same_for_ever() -> None:
    """Nodes of two versions of the program share one cluster during an upgrade."""
    owners = place(12, ["a", "b", "c"])
    assert "".join(owners) == OWNERS_FOR_EVER


OWNERS_FOR_EVER = "cacbabaaaccb"


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ("ab", "aaaabbbbaaaabbbbaaaabbbbaaaabbbb"),
        ("abcde", "accbedbeaccbddbeaccbedbeaccaedbe"),
        ("abcdefghijkl", "gfkeejliackbiibhfchjldjhadkaedbc"),
    ],
)
def test_the_owners_on_partitions_are_the_same_for_ever(members: str, expected: str) -> None:
    assert "".join(place(32, members, 8)) == expected


@given(MEMBERS, st.integers(1, 4))
def test_up_to_four_partitions_are_placed_as_one_database_is(members: list[str], partitions: int) -> None:
    assert place(64, members, partitions) == place(64, members)


@given(st.lists(NAMES, unique=True, min_size=8, max_size=8), st.sampled_from([64, 256, 1024]))
def test_each_of_eight_nodes_has_at_most_six_of_32_partitions(members: list[str], shards: int) -> None:
    assert most_partitions(place(shards, members, 32), 32) <= 6


@pytest.mark.parametrize("partitions", slow_after(1, [32, 8, 16, 64]))
@pytest.mark.parametrize("count", [1, 2, 3, 5, 8, 16, 24, 50, 200])
def test_grouping_keeps_partitions_few_the_load_even_and_moves_rare(count: int, partitions: int) -> None:
    """Compares with one database. The names differ only in a digit, as those of a StatefulSet do."""
    moves, spreads = {1: 0, partitions: 0}, {1: 0.0, partitions: 0.0}
    seeds = 10
    for seed in range(seeds):
        members = [f"shop{seed}-{number}" for number in range(count + 1)]
        for each in (1, partitions):
            smaller, larger = place(256, members[:-1], each), place(256, members, each)
            moves[each] += moved(smaller, larger)
            spreads[each] += spread(smaller, members[:-1]) / seeds
        assert most_partitions(smaller, partitions) <= max(6, 1.1 * partitions / count + 2)
    # Members that share partitions displace each other more.
    assert moves[partitions] <= (1.5 if 4 * count <= partitions else 3) * moves[1]
    assert spreads[partitions] <= spreads[1] + 0.06


@pytest.mark.parametrize("count", [1, 2, 3, 5, 7, 10, 20, 50, 100])
def test_few_shards_move_when_a_node_joins_or_leaves(count: int) -> None:
    """Those that the node gets or gives away must move; few others do."""
    must, others = [], []
    for seed in range(40):
        members = some(count + 1, random.Random(seed))
        smaller, larger = place(256, members[:-1]), place(256, members)
        must.append(larger.count(members[-1]))
        others.append(moved(smaller, larger) - must[-1])
    print(f"{count} to {count + 1}: {statistics.mean(must):.1f} must move, {statistics.mean(others):.1f} others do")
    assert statistics.mean(must) <= 1.1 * 256 / (count + 1) + 1
    assert statistics.mean(others) <= 9
    assert max(others) <= 256 / 8


@pytest.mark.parametrize("partitions", [1, 32])
def test_a_node_that_is_started_again_gets_its_shards_back(partitions: int) -> None:
    members = some(5, random.Random(1))
    before = place(256, members, partitions)
    place(256, members[1:], partitions)
    assert place(256, members, partitions) == before


def test_a_thousand_members_are_placed_in_no_time() -> None:
    """Some 15 ms of an idle core: the bound leaves room for a busy machine."""
    members = some(1_000, random.Random(2))
    place(256, members)
    best_s = 1.0
    for leaving in range(10):
        started_s = time.process_time()
        place(256, members[leaving:])
        best_s = min(best_s, time.process_time() - started_s)
    print(f"{best_s * 1e3:.1f} ms")
    assert best_s < 0.05
