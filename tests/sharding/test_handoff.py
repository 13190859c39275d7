"""Hand-off: a shard goes from owner to owner in the right steps, few at a time, and back if need be."""

from random import Random
from typing import Any

from actorkit.sharding.handoff import Handoffs
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard
from tests.support.tuning import tuned

SETTINGS = tuned(ShardingSettings, handoffs_max=2)
DRAIN_S = SETTINGS.handoff_drain_s


class Bench:
    """The hand-offs of node "me", which owns all of four shards."""

    def __init__(self, **changes: Any) -> None:
        self.now = 0.0
        self.quiet: set[int] = set()
        self.shards = [Shard(number, lambda: True, lambda: None, lambda: 0.0) for number in range(4)]
        settings = tuned(SETTINGS, **changes)
        self.handoffs = Handoffs(self.shards, settings=settings, quiet=lambda shard: shard.number in self.quiet)
        self.place("me", "me", "me", "me")
        for shard in self.shards:
            shard.acquired(5)

    def place(self, *owners: str) -> list[int]:
        for shard, owner in zip(self.shards, owners, strict=True):
            shard.belongs_here, shard.belongs_to = owner == "me", None if owner == "me" else owner
        return self.later(0.0)

    def goes_quiet(self, shard: int) -> list[int]:
        self.quiet.add(shard)
        return self.later(0.005)

    def later(self, by_s: float) -> list[int]:
        """Looks after that time, and says which shards were released."""
        self.now += by_s
        drained = self.handoffs.poll(self.now)
        for shard in drained:
            shard.lost()
        self.handoffs.given_up(self.now, drained)
        return [shard.number for shard in drained]

    @property
    def draining(self) -> list[int]:
        return [shard.number for shard in self.shards if shard.draining]


def test_a_shard_goes_to_its_next_owner_step_by_step() -> None:
    bench = Bench()
    shard = bench.shards[0]
    assert shard.served_tenure == 5
    assert bench.place("x", "me", "me", "me") == []
    assert (bench.draining, shard.served_tenure, shard.direct) == ([0], None, False)
    assert shard.lease_is_valid(), "what was begun is answered"
    assert bench.later(0.005) == []
    assert bench.goes_quiet(0) == [0]
    assert not shard.wanted
    assert bench.later(0.005) == []
    assert list(bench.handoffs.moving) == [shard]
    shard.owner = "x"
    bench.later(0.005)
    assert not bench.handoffs.moving


def test_a_shard_in_which_nothing_happens_goes_at_once() -> None:
    bench = Bench()
    bench.quiet.add(2)
    assert bench.place("me", "me", "x", "me") == [2]


def test_few_shards_move_at_a_time() -> None:
    bench = Bench()
    bench.place("x", "x", "x", "x")
    assert bench.draining == [0, 1]
    assert bench.goes_quiet(1) == [1]
    bench.later(0.005)
    assert bench.draining == [0], "its next owner has not got it yet"
    bench.shards[1].owner = "x"
    bench.later(0.005)
    assert bench.draining == [0, 2]


def test_a_next_owner_that_is_silent_does_not_stop_the_others() -> None:
    bench = Bench(handoffs_max=1)
    bench.place("x", "x", "x", "x")
    bench.goes_quiet(0)
    bench.later(SETTINGS.handoff_confirm_s - 0.01)
    assert bench.draining == []
    bench.later(0.02)
    assert bench.draining == [1]


def test_a_shard_goes_all_the_same_where_the_store_does_not_answer_in_time() -> None:
    bench = Bench()
    assert bench.place("me", "x", "me", "me") == []
    assert bench.later(DRAIN_S / 2) == []
    assert bench.later(DRAIN_S / 2) == [1]


def test_a_shard_that_is_to_stay_after_all_goes_on_under_a_new_tenure() -> None:
    """Of two calls of one sender the first may have been returned, and the second be on its way."""
    bench = Bench()
    shard = bench.shards[0]
    bench.place("x", "me", "me", "me")
    assert bench.place("me", "me", "me", "me") == []
    assert shard.served_tenure is None
    assert bench.goes_quiet(0) == [0]
    assert shard.wanted
    shard.acquired(6)
    assert shard.served_tenure == 6
    assert bench.later(0.005) == []
    assert not bench.handoffs.moving


def test_a_shard_that_comes_back_while_it_is_given_up_is_acquired_again() -> None:
    bench = Bench()
    bench.quiet.add(0)
    assert bench.place("x", "me", "me", "me") == [0]
    bench.place("me", "me", "me", "me")
    assert bench.shards[0].wanted
    assert not bench.handoffs.moving


def test_a_lease_that_is_lost_ends_a_hand_off_and_is_wanted_back_only_where_it_belongs() -> None:
    bench = Bench()
    bench.place("x", "me", "me", "me")
    for shard in bench.shards[:2]:
        shard.lost()
    assert [shard.wanted for shard in bench.shards] == [False, True, False, False]
    assert bench.later(DRAIN_S) == []
    assert not bench.handoffs.moving


def test_a_shard_whose_epoch_is_raised_while_it_drains_takes_no_calls_again() -> None:
    bench = Bench()
    shard = bench.shards[0]
    bench.place("x", "me", "me", "me")
    shard.raise_epoch(5)
    assert shard.wanted, "only so is what was begun settled here"
    assert shard.acquired(6)
    assert (shard.direct, shard.served_tenure) == (False, None)
    assert bench.goes_quiet(0) == [0]


def test_whatever_happens_no_more_shards_move_than_may_and_all_end_where_they_belong() -> None:
    failures = {}
    for seed in range(200):
        try:
            check_random_handoffs(seed)
        except AssertionError as error:
            failures[seed] = error
    assert failures == {}


def check_random_handoffs(seed: int) -> None:
    rng = Random(seed)
    bench = Bench()
    epoch = 5
    for _ in range(300):
        kind, shard = rng.randrange(6), rng.choice(bench.shards)
        if kind == 0:
            bench.place(*(rng.choice(["me", "x", "y"]) for _ in range(4)))
        elif kind == 1 and shard.wanted:
            epoch += 1
            shard.acquired(epoch)
        elif kind == 2:
            shard.lost()
        elif kind == 3:
            bench.quiet ^= {shard.number}
        elif kind == 4:
            shard.raise_epoch(epoch)
        else:
            bench.later(rng.random())
        assert len(bench.handoffs.moving) <= SETTINGS.handoffs_max
        assert {shard for shard in bench.shards if shard.draining} <= bench.handoffs.moving.keys()
    for _ in range(8):
        bench.later(DRAIN_S)
    assert not bench.handoffs.moving
    for shard in bench.shards:
        assert not shard.draining
        assert (shard.ready or shard.wanted) == shard.belongs_here


def test_the_shards_that_wait_their_turn_are_prepared_and_again_for_another_next_owner():
    shards = [Shard(number, lambda: True, lambda: None, lambda: 0.0) for number in range(10)]
    for shard in shards:
        shard.acquired(1)
        shard.belongs_to = "x"
    prepared = []
    handoffs = Handoffs(
        shards,
        settings=tuned(ShardingSettings, handoffs_max=2),
        quiet=bool,
        prepare=lambda shard: prepared.append((shard, shard.belongs_to)),
    )
    assert handoffs.poll(0) == shards[:2]
    assert prepared == [(shard, "x") for shard in shards[2:]]
    shards[-1].belongs_to = "y"
    handoffs.poll(1.5)
    assert (shards[-1], "y") in prepared
