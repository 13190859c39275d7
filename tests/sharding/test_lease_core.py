"""The lease of one shard, as a pure thing of numbers."""

from hypothesis import given
from hypothesis import strategies as st

from actorkit._base.ids import shard_of
from actorkit.sharding.shard import Shard


class Lease(Shard):
    """A shard of a node that is a member for as long as the test wants it."""

    def __init__(self) -> None:
        super().__init__(0, lambda: self.is_member, lambda: None, lambda: 0.0)
        self.is_member = True


def test_a_shard_is_ours_while_we_are_a_member_and_have_not_lost_it() -> None:
    lease = Lease()
    assert not lease.lease_is_valid()
    lease.acquired(1)
    assert lease.lease_is_valid()
    lease.is_member = False
    assert not lease.lease_is_valid()
    lease.is_member = True
    lease.lost()
    assert not lease.lease_is_valid()
    lease.acquired(2)
    assert lease.lease_is_valid()


def test_memory_counts_only_if_nobody_else_can_have_had_the_shard() -> None:
    lease = Lease()
    assert not lease.acquired(5), "we never had it"
    assert lease.acquired(6), "we raised our own epoch"
    assert not lease.acquired(8), "epoch 7 was somebody else's"


def test_memory_counts_from_the_first_epoch_since_which_nobody_else_can_have_had_the_shard() -> None:
    lease = Lease()
    since: list[int] = []
    for epoch in (5, 6, 7, 9, 10, 13):
        lease.acquired(epoch)
        since.append(lease.tenure)
    assert since == [5, 5, 5, 9, 9, 13]


def test_a_newer_owner_is_not_forgotten_because_the_answer_of_the_store_came_late() -> None:
    lease = Lease()
    lease.owner, lease.owner_tenure = "x", 4
    lease.acquired(3)
    assert (lease.owner, lease.owner_tenure) == ("x", 4)
    lease.acquired(5)
    assert (lease.owner, lease.owner_tenure) == (None, 5)


def test_what_was_given_up_counts_as_if_others_had_had_it() -> None:
    """Appends may have been on their way, which nobody here knows of any more."""
    lease = Lease()
    assert not lease.acquired(3)
    assert lease.acquired(4)
    lease.lost()
    assert not lease.acquired(5)
    assert lease.tenure == 5
    assert lease.acquired(6)


@given(st.text(min_size=1), st.integers(1, 1024))
def test_the_shard_of_a_stream_is_within_bounds_and_always_the_same(stream: str, shards: int) -> None:
    shard = shard_of(stream, shards)
    assert 0 <= shard < shards
    assert shard == shard_of(stream, shards)


def test_the_shard_of_a_stream_is_the_same_for_ever() -> None:
    """Entities would be looked for in other shards' logs if this changed."""
    assert [shard_of(stream, 256) for stream in ("Pool/gpu-a100", "Pool/ü", "account/a")] == SHARDS_FOR_EVER


SHARDS_FOR_EVER = [248, 151, 118]
