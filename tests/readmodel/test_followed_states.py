"""The bounds of the cache of states that a node follows."""

from actorkit.persistence.recovering.recovery import Recovery
from actorkit.readmodel.replaying.followed_states import FollowedStates


def test_many_small_states_do_not_push_out_a_large_one():
    states = FollowedStates(lambda: 0, max_bytes=100_000)
    large = Recovery("large", size_bytes=50_000)
    states.keep("large", large)
    for number in range(100):
        states.keep(str(number), Recovery(number, size_bytes=4_000))
    assert 5 <= sum(str(number) in states for number in range(100)) <= 12
    assert states.take("large") is large
    assert states.take("large") is None


def test_a_state_leaves_a_minute_after_its_last_use():
    now_s = 0
    states = FollowedStates(lambda: now_s)
    states.keep("busy", Recovery(1))
    states.keep("idle", Recovery(1))
    now_s = 60
    states.keep("busy", Recovery(2))
    states.expire()
    assert "busy" in states
    assert "idle" not in states
