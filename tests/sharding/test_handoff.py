"""Hand-off: a shard goes from owner to owner in the right steps, few at a time, and back if need be."""

from __future__ import annotations

from itertools import product
from random import Random
from typing import Any

import msgspec
import pytest

from actorkit.sharding.handoff import (
    Acquire,
    AskNow,
    Drain,
    Evict,
    Handoffs,
    Input,
    Offer,
    Release,
    Serve,
    ShardEffect,
    ShardPhase,
    StopAcquiring,
)
from actorkit.sharding.settings import ShardingSettings

SETTINGS = ShardingSettings(handoffs_max=2)
DRAIN_S = SETTINGS.handoff_drain_s


class Bench:
    """The hand-offs of node "me" with four shards."""

    def __init__(self, **changes: Any) -> None:
        self.now = 0.0
        self.quiet: set[int] = set()
        self.handoffs = Handoffs(
            "me",
            4,
            settings=msgspec.structs.replace(SETTINGS, **changes),
            quiet=self.quiet.__contains__,
        )

    def place(self, *owners: str) -> list[ShardEffect]:
        self.handoffs.placed(self.now, owners)
        return self.handoffs.poll()

    def own_all(self) -> None:
        self.place("me", "me", "me", "me")
        for shard in range(4):
            self.handoffs.acquired(self.now, shard, 5)
        self.handoffs.poll()

    def goes_quiet(self, shard: int) -> list[ShardEffect]:
        self.quiet.add(shard)
        return self.later(0.005)

    def later(self, by_s: float) -> list[ShardEffect]:
        self.now += by_s
        self.handoffs.tick(self.now)
        return self.handoffs.poll()

    def phase(self, shard: int) -> ShardPhase:
        return self.handoffs.phases().get(shard, ShardPhase.ELSEWHERE)


def test_a_shard_goes_to_its_next_owner_step_by_step() -> None:
    bench = Bench()
    handoffs = bench.handoffs
    assert bench.place("me", "x", "x", "x") == [Acquire(0)]
    handoffs.acquired(0, 0, 5)
    assert handoffs.poll() == [Serve(0, 5)]
    assert handoffs.accepts(0, 5)
    assert not handoffs.accepts(0, 4), "a call that was meant for an earlier owner"
    assert bench.place("x", "x", "x", "x") == [Drain(0)]
    assert not handoffs.accepts(0, 5)
    assert bench.later(0.005) == []
    assert bench.goes_quiet(0) == [Evict(0), Release(0)]
    assert handoffs.owned == 1
    handoffs.released(bench.now, 0)
    assert handoffs.poll() == [Offer(0, "x")]
    assert handoffs.owned == 0
    assert bench.phase(0) is ShardPhase.RELEASED
    handoffs.told(bench.now, 0, 5)
    assert bench.phase(0) is ShardPhase.RELEASED, "that is our own tenure"
    handoffs.told(bench.now, 0, 6)
    assert bench.phase(0) is ShardPhase.ELSEWHERE


def test_a_shard_in_which_nothing_happens_goes_at_once() -> None:
    bench = Bench()
    bench.own_all()
    bench.quiet.add(2)
    assert bench.place("me", "me", "x", "me") == [Evict(2), Release(2)]


def test_few_shards_move_at_a_time() -> None:
    bench = Bench()
    bench.own_all()
    assert bench.place("x", "x", "x", "x") == [Drain(0), Drain(1)]
    bench.goes_quiet(1)
    bench.handoffs.released(bench.now, 1)
    assert bench.handoffs.poll() == [Offer(1, "x")], "its next owner has not got it yet"
    bench.handoffs.told(bench.now, 1, 6)
    assert bench.handoffs.poll() == [Drain(2)]


def test_a_next_owner_that_is_silent_does_not_stop_the_others() -> None:
    bench = Bench(handoffs_max=1)
    bench.own_all()
    bench.place("x", "x", "x", "x")
    bench.goes_quiet(0)
    bench.handoffs.released(bench.now, 0)
    bench.handoffs.poll()
    assert bench.handoffs.wake_s == bench.now + SETTINGS.handoff_confirm_s
    assert bench.later(SETTINGS.handoff_confirm_s) == [Drain(1)]


def test_a_shard_goes_all_the_same_where_the_store_does_not_answer_in_time() -> None:
    bench = Bench()
    bench.own_all()
    assert bench.place("me", "x", "me", "me") == [Drain(1)]
    assert bench.later(DRAIN_S / 2) == []
    assert bench.later(DRAIN_S / 2) == [Evict(1), Release(1)]
    assert bench.handoffs.wake_s is None


def test_a_shard_that_is_to_stay_after_all_goes_on_under_a_new_tenure() -> None:
    """Of two calls of one sender the first may have been returned, and the second be on its way."""
    bench = Bench()
    bench.own_all()
    bench.place("x", "me", "me", "me")
    assert bench.place("me", "me", "me", "me") == []
    assert not bench.handoffs.accepts(0, 5)
    assert bench.goes_quiet(0) == [Evict(0), Release(0)]
    assert bench.handoffs.wake_s is None
    bench.handoffs.released(bench.now, 0)
    assert bench.handoffs.poll() == [Acquire(0)]
    bench.handoffs.acquired(bench.now, 0, 6)
    assert bench.handoffs.poll() == [Serve(0, 6)]


def test_a_shard_that_comes_back_while_it_is_given_up_is_acquired_again() -> None:
    bench = Bench()
    bench.own_all()
    bench.quiet.add(0)
    bench.place("x", "me", "me", "me")
    assert bench.place("me", "me", "me", "me") == []
    bench.handoffs.released(bench.now, 0)
    assert bench.handoffs.poll() == [Acquire(0)]


def test_a_lease_that_is_lost_ends_a_hand_off_and_is_wanted_back_only_where_it_belongs() -> None:
    bench = Bench()
    bench.own_all()
    bench.place("x", "me", "me", "me")
    bench.handoffs.lost(bench.now, 0)
    assert bench.handoffs.poll() == [Evict(0), StopAcquiring(0)]
    assert bench.phase(0) is ShardPhase.ELSEWHERE
    bench.handoffs.lost(bench.now, 1)
    assert bench.handoffs.poll() == [Evict(1), Acquire(1)]


def test_a_tenure_lasts_while_only_the_own_epoch_is_raised_and_nobody_else_can_have_had_the_shard() -> None:
    bench = Bench()
    bench.own_all()
    bench.handoffs.acquired(bench.now, 0, 5)
    assert bench.handoffs.poll() == [Serve(0, 5)]
    bench.handoffs.acquired(bench.now, 0, 7)
    assert bench.handoffs.poll() == [Serve(0, 7)]


def test_a_wanted_shard_that_belongs_elsewhere_is_not_wanted_any_more() -> None:
    bench = Bench()
    bench.place("me", "x", "x", "x")
    assert bench.place("x", "x", "x", "x") == [StopAcquiring(0)]
    assert bench.phase(0) is ShardPhase.ELSEWHERE


def test_a_shard_that_was_given_up_for_this_node_is_asked_for_at_once() -> None:
    bench = Bench()
    bench.handoffs.offered(0)
    assert bench.handoffs.poll() == [], "it is wanted once the placement says so"
    assert bench.place("me", "x", "x", "x") == [Acquire(0)]
    bench.handoffs.offered(0)
    assert bench.handoffs.poll() == [AskNow(0)]
    bench.handoffs.acquired(bench.now, 0, 6)
    assert bench.handoffs.poll() == [Serve(0, 6)]
    bench.handoffs.offered(0)
    assert bench.handoffs.poll() == []


def test_whoever_is_to_have_a_free_shard_after_all_is_told_that_it_is_free() -> None:
    bench = Bench()
    bench.own_all()
    bench.quiet.add(0)
    bench.place("x", "me", "me", "me")
    bench.handoffs.released(bench.now, 0)
    assert bench.handoffs.poll() == [Offer(0, "x")]
    assert bench.place("y", "me", "me", "me") == [Offer(0, "y")]


def test_a_shard_that_nobody_else_can_own_stays() -> None:
    bench = Bench()
    bench.own_all()
    bench.handoffs.placed(bench.now, [None] * 4)
    assert bench.handoffs.poll() == []
    assert bench.handoffs.owned == 4


IMPOSSIBLE = [
    pair for pair in product(ShardPhase, Input) if pair not in Handoffs.transitions and pair[1] is not Input.PLACED_HERE
]


@pytest.mark.parametrize(("phase", "input"), IMPOSSIBLE)
def test_what_cannot_happen_raises(phase: ShardPhase, input: Input) -> None:
    handoffs = Bench().handoffs
    each = handoffs._shards[0]
    each.phase = phase
    with pytest.raises(AssertionError, match="shard 0"):
        handoffs._handle(0.0, each, input)


@pytest.mark.parametrize("seed", range(200))
def test_whatever_happens_no_more_shards_move_than_may_and_the_phases_stay_true(seed: int) -> None:
    """Inputs at random, as a shell gives them: what is owned is what it was told to own, and nothing is forgotten."""
    rng = Random(seed)
    bench = Bench()
    handoffs = bench.handoffs
    held: dict[int, int] = {}
    wanted: set[int] = set()
    releasing: set[int] = set()
    tenure = 0
    for _ in range(300):
        kind = rng.randrange(6)
        shard = rng.randrange(4)
        if kind == 0:
            handoffs.placed(bench.now, [rng.choice(["me", "x", "y"]) for _ in range(4)])
        elif kind == 1 and shard in wanted:
            tenure += 1
            wanted.discard(shard)
            held[shard] = tenure
            handoffs.acquired(bench.now, shard, tenure)
        elif kind == 2 and shard in held and shard not in releasing:
            del held[shard]
            handoffs.lost(bench.now, shard)
        elif kind == 3:
            bench.quiet ^= {shard}
        elif kind == 4 and shard in releasing:
            releasing.discard(shard)
            handoffs.released(bench.now, shard)
        elif kind == 5:
            bench.now += rng.random()
            handoffs.tick(bench.now)
        for effect in handoffs.poll():
            match effect:
                case Acquire():
                    wanted.add(effect.shard)
                case StopAcquiring():
                    wanted.discard(effect.shard)
                case Release():
                    del held[effect.shard]
                    releasing.add(effect.shard)
                case Serve():
                    assert held[effect.shard] == effect.tenure
                case _:
                    pass
        phases = [handoffs.phases().get(each, ShardPhase.ELSEWHERE) for each in range(4)]
        assert {each for each in range(4) if phases[each] is ShardPhase.WANTED} == wanted
        assert {each for each in range(4) if phases[each] is ShardPhase.RELEASING} == releasing
        owning = (ShardPhase.OWNED, ShardPhase.DRAINING)
        assert {each for each in range(4) if phases[each] in owning} == held.keys()
        moving = (ShardPhase.DRAINING, ShardPhase.RELEASING, ShardPhase.RELEASED)
        assert sum(phase in moving for phase in phases) <= SETTINGS.handoffs_max
