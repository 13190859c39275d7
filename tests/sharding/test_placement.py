"""Placement: the same everywhere, even, and stable while nodes come and go."""

from __future__ import annotations

import random
import statistics
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorkit.sharding.placement import LOAD_SLACK, place

NAMES = st.text(min_size=1, max_size=12)
MEMBERS = st.lists(NAMES, unique=True, min_size=1, max_size=20)


def some(count: int, rng: random.Random) -> list[str]:
    return [f"node-{rng.getrandbits(40):x}" for _ in range(count)]


def moved(before: list[str], after: list[str]) -> int:
    return sum(old != new for old, new in zip(before, after, strict=True))


@given(MEMBERS, st.integers(1, 300), st.randoms(use_true_random=False))
def test_every_node_finds_the_same_owners_in_whatever_order_it_knows_the_members(
    members: list[str], shards: int, rng: random.Random
) -> None:
    shuffled = rng.sample(members, len(members))
    assert place(shards, members) == place(shards, shuffled) == place(shards, shuffled + members)


@given(MEMBERS, st.integers(1, 300))
def test_every_shard_has_an_owner_and_nobody_more_than_there_is_room_for(members: list[str], shards: int) -> None:
    owners = place(shards, members)
    assert len(owners) == shards
    for name in set(owners):
        assert name in members
        assert owners.count(name) < (1 + LOAD_SLACK) * shards / len(members) + 1


def test_the_owners_are_the_same_for_ever() -> None:
    """Nodes of two versions of the program share one cluster during an upgrade."""
    owners = place(12, ["a", "b", "c"])
    assert "".join(owners) == OWNERS_FOR_EVER


OWNERS_FOR_EVER = "cacbabaaaccb"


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


def test_a_node_that_is_started_again_gets_its_shards_back() -> None:
    members = some(5, random.Random(1))
    before = place(256, members)
    place(256, members[1:])
    assert place(256, members) == before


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
