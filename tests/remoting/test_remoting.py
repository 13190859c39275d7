"""Remoting between simulated nodes: order, batches, bounds, and what becomes of a peer."""

import asyncio
from math import inf

import pytest
from structlog.testing import capture_logs

from actorkit.remoting import RemotingSettings
from actorkit.remoting.events import Connected, Disconnected, Unreachable
from actorkit.testing.simulation.loop import SimulatedLoop
from actorkit.testing.simulation.network import Network
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.transport import SimulatedTransport
from tests.remoting.nodes import Note, Talker
from tests.support.waiting import until


@pytest.fixture
async def network() -> Network:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SimulatedLoop)
    return Network(loop, stream(1, "network"))


@pytest.fixture
async def loop() -> SimulatedLoop:
    running = asyncio.get_running_loop()
    assert isinstance(running, SimulatedLoop)
    return running


async def test_messages_arrive_in_order_and_a_turn_is_a_frame(loop: SimulatedLoop, network: Network) -> None:
    a, b = Talker(loop, network, "a"), Talker(loop, network, "b")
    await asyncio.sleep(0.1)
    for number in range(100):
        a.say(b, number)
    await asyncio.sleep(0.5)
    assert b.numbers() == list(range(100))
    assert a.told == [Connected(b.node, b.address)]
    assert b.told == [Connected(a.node, a.address)]
    frames = a.remoting.counters.frames_sent
    for number in range(100):
        a.say(b, number)
    b.say(a, 1)
    await asyncio.sleep(0.1)
    assert a.remoting.counters.frames_sent - frames <= 2
    assert len(b.heard) == 200
    assert a.numbers() == [1]


async def test_what_goes_back_and_forth_one_at_a_time_leaves_at_once_and_the_rest_of_a_turn_in_one_frame(
    loop: SimulatedLoop, network: Network
) -> None:
    a, b = Talker(loop, network, "a"), Talker(loop, network, "b")
    await asyncio.sleep(0.1)
    assert a.say(b, 0)
    await asyncio.sleep(0.1)
    frames = b.remoting.counters.frames_sent
    # One message alone has come from a, so the first that goes there waits for no others.
    assert b.say(a, 1)
    assert b.remoting.counters.frames_sent == frames + 1
    assert b.remoting.queued_messages == 0
    for number in range(2, 10):
        assert b.say(a, number)
    assert b.remoting.counters.frames_sent == frames + 1
    assert b.remoting.queued_messages == 8
    await asyncio.sleep(0.1)
    assert a.numbers() == list(range(1, 10))
    assert b.remoting.counters.frames_sent == frames + 2
    # Several have come together: those that answer them gather.
    frames = a.remoting.counters.frames_sent
    assert a.say(b, 10)
    assert a.say(b, 11)
    assert a.remoting.counters.frames_sent == frames
    await asyncio.sleep(0.1)
    assert b.numbers() == [0, 10, 11]
    assert a.remoting.counters.frames_sent == frames + 1


async def _frames_for_a_message_each_turn(loop: SimulatedLoop, network: Network, turns: int, text: str = "") -> int:
    a, b = Talker(loop, network, "a"), Talker(loop, network, "b")
    await asyncio.sleep(0.1)
    assert a.say(b, 0)
    await asyncio.sleep(0.1)
    frames = a.remoting.counters.frames_sent
    for number in range(1, turns + 1):
        assert a.say(b, number, text)
        await asyncio.sleep(0)
    await asyncio.sleep(0.1)
    assert b.numbers() == list(range(turns + 1))
    return a.remoting.counters.frames_sent - frames


async def test_small_messages_of_seven_turns_share_a_frame(loop: SimulatedLoop, network: Network) -> None:
    assert await _frames_for_a_message_each_turn(loop, network, 70) == 10


async def test_a_large_message_waits_for_no_later_turn(loop: SimulatedLoop, network: Network) -> None:
    assert await _frames_for_a_message_each_turn(loop, network, 7, "x" * 5_000) == 7


async def test_a_message_does_not_wait_through_slow_turns(
    loop: SimulatedLoop, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorkit.remoting.peering._GATHER_MAX_S", 0.0)
    assert await _frames_for_a_message_each_turn(loop, network, 7) == 7


async def test_a_node_that_has_sent_several_messages_does_not_answer_a_single_one_at_once(
    loop: SimulatedLoop, network: Network
) -> None:
    a, b = Talker(loop, network, "a"), Talker(loop, network, "b")
    await asyncio.sleep(0.1)
    assert a.say(b, 0)
    assert a.say(b, 1)
    await asyncio.sleep(0.1)
    for number, queued in ((2, 1), (3, 0)):
        assert b.say(a, number)
        await asyncio.sleep(0.1)
        assert a.say(b, number)
        assert a.remoting.queued_messages == queued
        await asyncio.sleep(0.1)


async def test_a_peer_that_is_not_there_is_told_and_nothing_was_sent(loop: SimulatedLoop, network: Network) -> None:
    a, b = Talker(loop, network, "a"), Talker(loop, network, "b")
    await asyncio.sleep(0.1)
    loop.crash(b.process)
    a.say(b, 1)
    await asyncio.sleep(0.02)
    assert [type(event) for event in a.told] == [Unreachable]
    again = Talker(loop, network, "b", life=2)
    await asyncio.sleep(2)
    a.say(again, 2)
    await asyncio.sleep(1)
    assert again.numbers() == [2]
    assert a.connected == [again.node]


async def test_a_node_that_is_not_expected_is_connected_to_once_it_is_known(
    loop: SimulatedLoop, network: Network
) -> None:
    first, second = Talker(loop, network, "n1"), Talker(loop, network, "n2")
    await asyncio.sleep(0)
    first.remoting.expects = lambda address: False
    second.say(first, 1)
    await asyncio.sleep(1)
    assert first.told == second.told == []
    assert first.heard == []
    first.say(second, 2)
    await asyncio.sleep(1)
    assert [note.number for _, note in first.heard] == [1]
    assert [note.number for _, note in second.heard] == [2]


async def test_only_a_peer_that_stays_unknown_is_logged_as_a_failed_handshake(
    loop: SimulatedLoop, network: Network
) -> None:
    node, newcomer, outsider = (Talker(loop, network, name) for name in ("node", "newcomer", "outsider"))
    await asyncio.sleep(0)
    node.remoting.expects = lambda address: False
    with capture_logs() as lines:
        newcomer.say(node, 1)
        await asyncio.sleep(1)
        node.say(newcomer, 2)
        await until(lambda: node.heard)
        assert "remoting.handshake_failed" not in [line["event"] for line in lines]
        for number in range(20):
            outsider.say(node, number)
            await asyncio.sleep(1)
    failed = [line for line in lines if line["event"] == "remoting.handshake_failed"]
    assert failed
    assert all(outsider.address in line["why"] for line in failed)


async def test_a_killed_peer_is_noticed_and_its_next_life_is_another(loop: SimulatedLoop, network: Network) -> None:
    a, b = Talker(loop, network, "a"), Talker(loop, network, "b")
    await asyncio.sleep(0.1)
    a.say(b, 1)
    await asyncio.sleep(5)
    assert a.connected == [b.node]
    loop.crash(b.process)
    await asyncio.sleep(5)
    assert a.connected == []
    again = Talker(loop, network, "b", life=2)
    await asyncio.sleep(0.1)
    again.say(a, 7)
    await asyncio.sleep(1)
    assert a.connected == [again.node]
    assert [type(event) for event in a.told] == [Connected, Disconnected, Connected]
    assert a.numbers() == [7]


async def test_stopping_sends_what_is_queued_and_says_farewell(loop: SimulatedLoop, network: Network) -> None:
    a, b = Talker(loop, network, "a"), Talker(loop, network, "b")
    await asyncio.sleep(0.1)
    a.say(b, 1)
    await asyncio.sleep(1)
    a.say(b, 2)
    loop.start_in(a.process, a.remoting.stop(), name="stop")
    await asyncio.sleep(0.1)
    assert b.numbers() == [1, 2]
    assert b.told[1:] == [Disconnected(a.node, a.address, "the peer has shut down")]


@pytest.mark.parametrize("seed", range(20))
async def test_of_two_simultaneous_connections_one_stays(loop: SimulatedLoop, seed: int) -> None:
    network = Network(loop, stream(seed, "network"))
    a, b = Talker(loop, network, "a"), Talker(loop, network, "b")
    await asyncio.sleep(0.1)
    for number in range(10):
        a.say(b, number)
        b.say(a, number)
    await asyncio.sleep(10)
    assert a.remoting.counters.handshakes_failed == 0
    assert b.remoting.counters.handshakes_failed == 0
    assert a.numbers() == list(range(10))
    assert b.numbers() == list(range(10))
    assert a.told == [Connected(b.node, b.address)]
    assert b.told == [Connected(a.node, a.address)]


async def test_what_was_refused_while_waiting_makes_the_next_attempt_begin(
    loop: SimulatedLoop, network: Network
) -> None:
    a, b = Talker(loop, network, "a"), Talker(loop, network, "b")
    await asyncio.sleep(0.1)
    loop.crash(b.process)
    a.say(b, 1)
    await asyncio.sleep(0.02)
    assert isinstance(a.told[-1], Unreachable)
    assert not a.say(b, 2)
    assert a.remoting.counters.messages_not_accepted == 1
    again = Talker(loop, network, "b", life=2)
    await asyncio.sleep(1)
    assert a.connected == [again.node]
    assert again.heard == []


async def test_a_receiver_or_subscriber_that_raises_harms_nobody_else(loop: SimulatedLoop, network: Network) -> None:
    a, b = Talker(loop, network, "a"), Talker(loop, network, "b")

    def fail(*_: object) -> None:
        raise RuntimeError("a defect of the test")

    before = b.remoting.receivers[Note]
    b.remoting.receivers[Note] = fail
    b.remoting.subscribe(fail)
    await asyncio.sleep(0.1)
    a.say(b, 1)
    await asyncio.sleep(0.1)
    b.remoting.receivers[Note] = before
    a.say(b, 2)
    await asyncio.sleep(0.1)
    assert b.numbers() == [2]
    assert b.remoting.counters.receivers_failed == 2
    assert [type(event) for event in a.told] == [Connected]


async def test_an_outbox_that_is_full_takes_no_more_and_the_rest_arrives(loop: SimulatedLoop, network: Network) -> None:
    a = Talker(loop, network, "a", settings=RemotingSettings(outbox_max_messages=10))
    b = Talker(loop, network, "b")
    await asyncio.sleep(0.1)
    assert [a.say(b, number) for number in range(12)] == [True] * 10 + [False] * 2
    await asyncio.sleep(1)
    assert b.numbers() == list(range(10))
    assert a.remoting.queued_messages == 0


async def test_what_is_urgent_does_not_wait_behind_megabytes_and_has_room_where_others_have_none(
    loop: SimulatedLoop, network: Network
) -> None:
    a = Talker(loop, network, "a", settings=RemotingSettings(outbox_max_bytes=8 << 20))
    b = Talker(loop, network, "b")
    await asyncio.sleep(0.1)
    a.say(b, 0)
    await asyncio.sleep(0.1)
    large = "x" * 500_000
    accepted = [a.say(b, number, large) for number in range(1, 21)]
    assert not all(accepted)
    full = a.remoting.full(b.address)
    assert (full.setting, full.limit) == ("RemotingSettings.outbox_max_bytes", 8 << 20)
    with loop.inside(a.process):
        assert a.remoting.send(b.address, Note(100), urgent=True)
        # What its receiver waits for is taken in any case, in its order.
        assert a.remoting.send(b.address, Note(101, large), inf)
    await asyncio.sleep(5)
    heard = b.numbers()
    assert heard.index(100) <= 2
    assert [number for number in heard if number != 100] == [*range(accepted.count(True) + 1), 101]
    assert [type(event) for event in a.told] == [Connected]


async def test_adjacent_protocol_versions_talk_and_others_are_told_apart(loop: SimulatedLoop, network: Network) -> None:
    old = Talker(loop, network, "old", versions=(1, 1))
    new = Talker(loop, network, "new", versions=(1, 2))
    newest = Talker(loop, network, "newest", versions=(2, 3))
    await asyncio.sleep(0.1)
    old.say(new, 1)
    newest.say(new, 2)
    newest.say(old, 3)
    with capture_logs() as lines:
        await asyncio.sleep(1)
    errors = [line for line in lines if line["log_level"] == "error"]
    assert {(line["event"], "1 to 1" in line["why"] and "2 to 3" in line["why"]) for line in errors} == {
        ("remoting.incompatible", True)
    }
    assert [(peer.node.name, peer.version) for peer, _ in new.heard] == [("old", 1), ("newest", 2)]
    assert old.heard == []
    unreachable = [event for event in newest.told if isinstance(event, Unreachable)]
    assert "1 to 1" in unreachable[0].why


@pytest.mark.parametrize("error", [OSError, asyncio.CancelledError])
async def test_an_address_is_dialed_again_after_the_transport_has_crashed(loop, network, monkeypatch, error):
    async def crash(*_):
        monkeypatch.undo()
        raise error

    monkeypatch.setattr(SimulatedTransport, "connect", crash)
    a, b = Talker(loop, network, "a"), Talker(loop, network, "b")
    with capture_logs() as lines:
        await until(lambda: a.say(b, 1) and b.heard)
    assert isinstance(a.told[0], Unreachable)
    assert [line["task"] for line in lines if line["event"] == "task.crashed"] == ["actorkit.dial"]
