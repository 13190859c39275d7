"""Routing: calls find the owner of their shard, in order, wherever it moves."""

from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from actorkit.errors import Overloaded, Unavailable
from actorkit.persistence.kinds import COMMAND
from actorkit.sharding.routing import TICK_S, Routing, Shed
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard
from tests.support.tuning import tuned

SETTINGS = ShardingSettings()
SHARD = 3


class Chance:
    """Randomness from a seed."""

    def __init__(self, seed: int = 0) -> None:
        self._random = Random(seed)

    def token(self, size_bytes: int) -> bytes:
        return self._random.randbytes(size_bytes)

    def uniform(self) -> float:
        return self._random.random()


class Call:
    """As much of one as routing looks at."""

    handler = SimpleNamespace(kind=COMMAND)

    def __init__(self, name: str, order: int, *, query: bool = False) -> None:
        self.name = name
        self.pid = "e"
        self.order = order
        self.attempt = 1
        self.query = query
        self.has_ended = False
        self.deadline = 5.0

    def queue_again(self, *, executed_perhaps: bool = False) -> bool:
        self.attempt += executed_perhaps and not self.query
        return not self.has_ended


class Bench:
    """A region on node "me", which is connected to "x", "y" and "z"."""

    def __init__(self, **changes: Any) -> None:
        shards = [Shard(number, lambda: True, lambda: None, lambda: 0.0) for number in range(8)]
        self.shard, self.other = shards[SHARD], shards[0]
        self.routing = Routing(shards, settings=tuned(SETTINGS, **changes), randomness=Chance())
        self.now = 0.0
        self._order = 0
        self.calls: dict[str, Any] = {}
        self.numbers: dict[str, int] = {}
        self.members("me x y z")
        for node in "xyz":
            self.connected(node)

    @property
    def count(self) -> int:
        return self.routing.waiting + self.routing.out

    def members(self, names: str, *, why_unserved: str = "") -> list[str]:
        self.routing.members(set(names.split()), why_unserved=why_unserved)
        return self.seen()

    def connected(self, node: str) -> list[str]:
        self.routing.connected(node)
        return self.seen()

    def disconnected(self, node: str) -> list[str]:
        self.routing.disconnected(node)
        return self.seen()

    def submit(self, *names: str, shard: Shard | None = None, order: int = 0, query: bool = False) -> list[str]:
        for name in names:
            self._order += 1
            self.calls[name] = Call(name, order or self._order, query=query)
            self.routing.submit(shard or self.shard, self.calls[name])
        return self.seen()

    def seen(self) -> list[str]:
        """What is to be done, in short; several attempts, and all but the first tenure, are marked."""
        seen: list[str] = []
        effect: Any
        for effect in self.routing.poll():
            name, marks = effect.call.name, "!" * (effect.call.attempt - 1)
            if isinstance(effect, Shed):
                assert isinstance(effect.error, Overloaded | Unavailable)
                seen.append(f"{name} fails")
            elif effect.node is None:
                seen.append(name + marks)
            else:
                self.numbers[name] = effect.number
                seen.append(f"{name}>{effect.node}{effect.tenure}{marks}")
        return seen

    def owned(self, node: str, tenure: int) -> list[str]:
        self.routing.note_owner(node, {SHARD: tenure})
        return self.seen()

    def acquired(self, epoch: int) -> list[str]:
        self.shard.acquired(epoch)
        self.routing.resume(self.shard)
        return self.seen()

    def answered(self, node: str, call: str) -> list[str]:
        assert self.routing.answered(node, self.numbers[call]) is self.calls[call]
        return self.seen()

    def returned(self, node: str, *calls: str, acted: str = "") -> list[str]:
        numbers = [self.numbers[call] for call in calls]
        self.routing.returned(node, numbers, [self.numbers[call] for call in acted.split()])
        return self.seen()

    def next_try(self) -> list[str]:
        """Waits until it looks at what waits; "?": something still does, so the store is asked."""
        assert self.routing.waiting
        self.now += TICK_S
        self.routing.tick(self.now)
        return self.seen() + ["?"] * bool(self.routing.waiting)


def test_calls_wait_until_a_node_says_that_it_owns_their_shard() -> None:
    bench = Bench()
    assert bench.submit("a", "b") == []
    assert bench.submit("c") == []
    assert bench.owned("x", 5) == ["a>x5", "b>x5", "c>x5"]
    assert bench.submit("d") == ["d>x5"]
    assert bench.count == 4


def test_the_store_is_looked_at_again_and_again_while_calls_wait_for_an_owner() -> None:
    bench = Bench()
    bench.submit("a")
    assert [bench.next_try() for _ in range(5)] == [["?"]] * 5
    assert bench.owned("x", 1) == ["a>x1"]
    assert not bench.routing.waiting


def test_calls_wait_until_their_owner_can_be_reached() -> None:
    bench = Bench()
    bench.disconnected("x")
    bench.owned("x", 1)
    assert bench.submit("a", "b") == []
    assert bench.connected("y") == []
    assert bench.connected("x") == ["a>x1", "b>x1"]


def test_a_call_that_comes_back_keeps_its_place() -> None:
    bench = Bench()
    bench.owned("x", 1)
    bench.submit("a", "b", "c")
    assert bench.returned("x", "b") == []
    assert bench.submit("d") == []
    assert bench.owned("y", 2) == [], "a and c are still out"
    bench.routing.note_owner("y", {bench.other.number: 2})
    assert bench.submit("other", shard=bench.other) == ["other>y2"], "which is no matter to other shards"
    assert bench.answered("x", "a") == []
    assert bench.returned("x", "c") == ["b>y2", "c>y2", "d>y2"]


def test_an_undone_call_that_had_called_others_goes_out_as_a_further_attempt() -> None:
    bench = Bench()
    bench.owned("x", 1)
    bench.submit("a", "b")
    bench.returned("x", "a", "b", acted="a")
    assert bench.owned("y", 2) == ["a>y2!", "b>y2"]


def test_what_was_out_when_the_connection_was_lost_goes_out_again_as_a_further_attempt_in_order() -> None:
    bench = Bench()
    bench.owned("x", 1)
    bench.submit("a", "b")
    bench.submit("q", query=True)
    first = bench.numbers["a"]
    assert bench.disconnected("x") == []
    assert bench.submit("c") == []
    assert bench.connected("x") == ["a>x1!", "b>x1!", "q>x1", "c>x1"]
    assert bench.routing.answered("x", first) is None, "that is an answer to the first sending"


def test_what_is_out_at_a_node_that_is_no_member_any_more_is_as_good_as_lost() -> None:
    bench = Bench()
    bench.owned("x", 1)
    bench.submit("a")
    assert bench.members("me y") == []
    assert bench.next_try() == ["?"]
    assert bench.owned("y", 2) == ["a>y2!"]


def test_another_life_at_the_same_address_gets_calls_as_soon_as_it_owns_their_shard() -> None:
    bench = Bench()
    bench.owned("x", 1)
    bench.submit("a")
    bench.members("me y z")
    bench.members("me x y z")
    assert bench.owned("x", 2) == ["a>x2!"], "its connection was there before the others had heard of it"


def test_what_is_said_of_an_earlier_tenure_never_counts() -> None:
    bench = Bench()
    bench.owned("y", 7)
    bench.members("me x")
    bench.submit("a")
    assert bench.owned("x", 6) == []
    assert bench.owned("x", 8) == ["a>x8"]
    assert bench.owned("y", 7) == []
    assert bench.submit("b") == ["b>x8"]


def test_an_owner_that_others_have_overtaken_is_left_as_soon_as_its_answers_are_in() -> None:
    bench = Bench()
    bench.owned("x", 1)
    bench.submit("a")
    assert bench.owned("y", 2) == []
    assert bench.submit("b") == []
    assert bench.answered("x", "a") == ["b>y2"]


def test_an_owner_that_returns_what_it_should_take_is_tried_again_later() -> None:
    bench = Bench()
    bench.owned("x", 1)
    bench.submit("a")
    assert bench.returned("x", "a") == []
    assert bench.submit("b") == []
    assert bench.next_try() == ["a>x1", "b>x1"]


def test_an_owner_of_a_newer_tenure_gets_what_it_returned_at_once() -> None:
    bench = Bench()
    bench.owned("x", 1)
    bench.submit("a")
    assert bench.owned("x", 3) == []
    assert bench.returned("x", "a") == ["a>x3"]


def test_that_there_is_no_connection_to_oneself_does_not_matter() -> None:
    bench = Bench()
    bench.acquired(1)
    bench.disconnected("me")
    assert bench.submit("a") == ["a"]


def test_calls_are_delivered_where_the_shard_is_owned_here() -> None:
    bench = Bench()
    assert bench.submit("a", "b") == []
    assert bench.acquired(4) == ["a", "b"]
    assert bench.submit("c") == ["c"]
    assert bench.count == 0


@pytest.mark.verifies("P8")
def test_what_had_no_answer_here_goes_elsewhere_before_what_came_later() -> None:
    bench = Bench()
    bench.acquired(1)
    assert bench.submit("a", "b") == ["a", "b"]
    bench.shard.lost()
    assert bench.submit("c") == []
    assert bench.submit("b", order=2) == [], "undone, and back"
    assert bench.owned("y", 2) == ["b>y2", "c>y2"]


def test_the_owner_hears_from_its_own_lease_that_it_is_none_any_more() -> None:
    """Calls are in progress here, and nobody else knows which."""
    bench = Bench()
    bench.acquired(1)
    bench.submit("a")
    assert bench.owned("y", 2) == []
    assert bench.submit("b") == ["b"]
    bench.shard.lost()
    assert bench.submit("c") == ["c>y2"]


def test_calls_that_have_ended_are_forgotten_where_they_are_held_back() -> None:
    bench = Bench()
    bench.submit("a", "b")
    bench.calls["a"].has_ended = True
    assert bench.owned("x", 1) == ["b>x1"]
    bench.calls["b"].has_ended = True
    bench.returned("x", "b")
    assert bench.count == 0
    assert not bench.routing.waiting, "nobody wants to know any more"
    bench.submit("c")
    bench.calls["c"].has_ended = True
    assert bench.next_try() == []
    assert not bench.routing.waiting


def test_buffers_are_bounded_and_room_is_made_of_what_has_ended() -> None:
    bench = Bench(buffer_max_calls=3, calls_max=5)
    assert bench.submit("a", "b", "c") == []
    assert bench.submit("d") == ["d fails"]
    bench.calls["b"].has_ended = True
    assert bench.next_try() == ["?"]
    assert bench.submit("d") == []
    bench.calls["a"].has_ended = True
    assert bench.submit("e") == []
    assert bench.owned("x", 1) == ["c>x1", "d>x1", "e>x1"]
    assert bench.submit("f", "g", "h") == ["f>x1", "g>x1", "h fails"]
    bench.answered("x", "c")
    assert bench.submit("i") == ["i>x1"]


def test_a_call_that_could_not_be_sent_is_given_back_and_the_next_ones_go_on() -> None:
    bench = Bench()
    bench.owned("x", 1)
    bench.submit("a", "b")
    assert bench.answered("x", "a") == []
    assert bench.count == 1


def test_nothing_is_delivered_here_before_all_is_back_from_the_former_owner() -> None:
    bench = Bench()
    bench.owned("x", 1)
    bench.submit("a", "b")
    assert bench.acquired(2) == []
    assert bench.submit("c") == []
    assert bench.returned("x", "b") == []
    assert bench.disconnected("x") == ["a!", "b", "c"]


def test_a_call_that_is_never_answered_holds_up_its_shard_no_longer_than_it_lasts() -> None:
    bench = Bench()
    bench.owned("x", 1)
    bench.submit("dropped")
    bench.acquired(2)
    assert bench.submit("a") == []
    assert bench.next_try() == ["?"]
    bench.calls["dropped"].has_ended = True
    assert bench.next_try() == ["a"]
    assert bench.count == 0
    assert bench.routing.answered("x", bench.numbers["dropped"]) is None


def test_calls_wait_while_the_epoch_is_raised_or_the_shard_is_drained_and_go_to_nobody_else() -> None:
    bench = Bench()
    bench.acquired(1)
    bench.shard.raise_epoch(1)
    assert bench.submit("a") == []
    assert bench.acquired(2) == ["a"]
    bench.shard.drain()
    assert bench.submit("b") == []
    assert bench.owned("y", 3) == []


def test_where_nobody_owns_shards_a_call_ends_with_that_and_not_with_its_deadline() -> None:
    bench = Bench()
    bench.members("me x", why_unserved="no node owns shards")
    bench.submit("a")
    while (seen := bench.next_try()) == ["?"]:
        assert bench.now < bench.calls["a"].deadline, "its deadline would say less"
    assert seen == ["a fails"]
    assert bench.now > bench.calls["a"].deadline - 0.5, "one that owns some may come yet"
