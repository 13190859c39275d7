"""The backlog and the quota of a busy node, and the estimate of a call's wait."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorkit.persistence.overload.backlog import Backlog
from actorkit.persistence.overload.pace import Pace
from actorkit.persistence.overload.transit import Transit

pytestmark = pytest.mark.thorough

SLOTS = st.lists(st.tuples(st.integers(0, 60), st.floats(0.005, 2.0), st.integers(1, 30)), max_size=60)


@given(SLOTS, st.sampled_from([0.5, 5.0]))
def test_items_end_once_and_in_order_and_none_is_refused_before_one_was_late(slots, within_s):
    ended = []
    arrived_s = []

    def start(item):
        ended.append((item, True))
        return True

    def refuse(item, _):
        ended.append((item, False))
        return True

    backlog = Backlog(start=start, refuse=refuse)
    now_s = 0.0
    has_refused = False
    for arrivals, lasted_s, quota in slots:
        for _ in range(arrivals):
            backlog.add(len(arrived_s), None, begun_s=now_s, within_s=within_s)
            arrived_s.append(now_s)
        now_s += lasted_s
        before = len(ended)
        backlog.begin_slot(now_s, quota)
        assert sum(is_started for _, is_started in ended[before:]) <= quota
        assert not (backlog and backlog.take_room(None))
        for item, is_started in ended[before:]:
            waited_s = now_s - arrived_s[item]
            if is_started:
                assert waited_s < within_s
            elif not has_refused:
                assert waited_s > within_s / 2
                has_refused = True
    assert [item for item, _ in ended] + backlog.take_all() == list(range(len(arrived_s)))


@given(st.lists(st.tuples(st.integers(0, 100), st.lists(st.integers(1, 256), max_size=3)), max_size=30))
def test_a_heavy_item_starts_when_the_first_of_as_many_single_items_would(slots):
    started = []
    started_singly = []
    heavy = Backlog(start=lambda item: started.append(item) or True, refuse=pytest.fail)
    singles = Backlog(start=lambda item: started_singly.append(item) or True, refuse=pytest.fail)
    weights = []
    for quota, arrivals in slots:
        heavy.begin_slot(0, quota)
        singles.begin_slot(0, quota)
        for weight in arrivals:
            item = len(weights)
            weights.append(weight)
            if heavy.take_room(None, weight):
                started.append(item)
            else:
                heavy.add(item, None, begun_s=0, within_s=5, weight=weight)
            for _ in range(weight):
                if singles.take_room(None):
                    started_singly.append(item)
                else:
                    singles.add(item, None, begun_s=0, within_s=5)
        assert started == list(dict.fromkeys(started_singly))
        assert len(heavy) == sum(weights[len(started) :])


@given(st.lists(st.tuples(st.sampled_from("abc"), st.floats(0, 1)), max_size=20))
def test_the_oldest_item_starts_first_but_overtakes_none_of_its_channel(items):
    backlog = Backlog(start=pytest.fail, refuse=pytest.fail)
    places = []
    for number, (channel, begun_s) in enumerate(items):
        backlog.add(number, channel, begun_s=begun_s, within_s=5)
        places.append(max(at_s for its_channel, at_s in items[: number + 1] if its_channel == channel))
    assert backlog.take_all() == sorted(range(len(items)), key=places.__getitem__)


def test_the_patience_shrinks_while_items_are_refused_and_grows_back():
    now_s = 0.0
    refused_after_s = []

    def refuse(arrived_s, _):
        refused_after_s.append(now_s - arrived_s)
        return True

    def offer(arrivals, for_s):
        nonlocal now_s
        refused_after_s.clear()
        for _ in range(10 * for_s):
            for _ in range(arrivals):
                backlog.add(now_s, None, begun_s=now_s, within_s=5)
            now_s += 0.1
            backlog.begin_slot(now_s, 2)

    backlog = Backlog(start=lambda _: True, refuse=refuse)
    for _ in range(2):
        offer(6, 12)
        assert refused_after_s[0] == pytest.approx(3, abs=0.15)
        assert refused_after_s[-1] == pytest.approx(0.2, abs=0.15)
        offer(0, 6)


def test_the_patience_grows_back_while_a_node_is_idle_after_its_last_refusal():
    refused = []
    backlog = Backlog(start=lambda _: True, refuse=lambda item, _: refused.append(item) or True)
    backlog.add("late", None, begun_s=0, within_s=5)
    backlog.begin_slot(5, 1)
    backlog.begin_slot(5.4, 1)
    for number in range(20):
        backlog.add(number, None, begun_s=60, within_s=5)
    for tenths in range(20):
        backlog.begin_slot(60 + tenths / 10, 1)
    assert refused == ["late"]
    assert not backlog


def test_a_channel_that_once_waited_at_a_gate_does_not_escape_the_short_patience():
    refused = []
    backlog = Backlog(start=lambda _: True, refuse=lambda item, _: refused.append(item) or True)
    for tenths in range(120):
        for _ in range(6):
            backlog.add("other", None, begun_s=tenths / 10, within_s=5)
        backlog.begin_slot((tenths + 1) / 10, 2)
    backlog.add("first", "channel", begun_s=12, within_s=5, gate="database")
    backlog.add("second", "channel", begun_s=12, within_s=5)
    backlog.add("third", "channel", begun_s=12, within_s=5)
    backlog.begin_slot(12.5, 3, {"database": 1})
    assert "first" not in refused
    assert refused[-2:] == ["second", "third"]


def test_refusals_keep_up_with_a_flood():
    backlog = Backlog(start=lambda item: True, refuse=lambda item, gate: True)
    for now_s in range(20):
        for number in range(1_000):
            backlog.add(number, None, begun_s=now_s, within_s=5)
        backlog.begin_slot(now_s + 1, 10)
        assert len(backlog) <= 4_000, "no item waits until its deadline"


@pytest.mark.parametrize(("queued_s", "other_work_s"), [(0.0, 0.2), (0.19, 0.0)])
def test_calls_that_have_waited_at_their_entities_are_no_other_work(queued_s, other_work_s):
    pace = Pace(16)
    for _ in range(6):
        pace.slot_ended(0.2, was_used_up=True, queued_s=queued_s)
    assert pace.other_work_s == other_work_s
    assert (pace.quota == 1) == (other_work_s == 0)


@pytest.mark.parametrize(("slot_s", "waits", "is_kept"), [(0.2, True, True), (0.2, False, False), (1.0, True, False)])
def test_the_waves_of_waiting_transactions_stay_other_work(slot_s, waits, is_kept):
    pace = Pace(16)
    for _ in range(6):
        pace.slot_ended(slot_s, was_used_up=True, queued_s=0)
    for _ in range(100):
        pace.slot_ended(0.02, was_used_up=False, queued_s=0, transactions_wait=waits)
    assert (pace.other_work_s == slot_s) == is_kept


@given(
    st.lists(st.tuples(st.floats(0, 100), st.floats(0, 3)), min_size=1, max_size=30),
    st.floats(-1e6, 1e6),
    st.floats(0.951, 1.05),
)
def test_a_wait_is_never_overestimated_whatever_the_senders_clock_shows(calls, offset_s, rate):
    transit = Transit(0.05)
    sent_s = 0.0
    read_s = 0.0
    for pause_s, waited_s in calls:
        sent_s += pause_s
        read_s = max(read_s, sent_s + waited_s)
        assert 0 <= transit.waited_s(offset_s + rate * sent_s, read_s) <= read_s - sent_s + 1e-6


def test_a_sender_whose_clock_has_paused_is_trusted_again_within_a_second():
    transit = Transit(0.05)
    assert transit.waited_s(0.0, 0.0) == 0
    waits_s = [transit.waited_s(tenths / 10, 2 + tenths / 10) for tenths in range(1, 12)]
    assert waits_s[0] > 1.5
    assert waits_s[-1] == 0


def test_the_wait_gets_short_for_a_busy_channel_that_once_waited_at_a_gate():
    waits_s = []
    blamed = set()
    now_s = 0.0

    def end(begun_s, gate=None):
        waits_s.append(now_s - begun_s)
        blamed.add(gate)
        return True

    backlog = Backlog(start=end, refuse=end)
    backlog.add(now_s, "channel", begun_s=now_s, within_s=5, gate="database")
    for slot in range(1, 150):
        for _ in range(10):
            backlog.add(now_s, "channel", begun_s=now_s, within_s=5)
        now_s = slot / 10
        backlog.begin_slot(now_s, 1)
    assert max(waits_s[-50:]) < 0.5
    assert blamed == {None}, "no refusal names the database, which has had room all the time"


def test_reads_behind_writes_at_a_closed_gate_do_not_shorten_the_wait_of_others():
    refused = set()
    backlog = Backlog(start=lambda _: True, refuse=lambda item, gate: refused.add((item, gate)) or True)
    for slot in range(1_000):
        now_s = slot / 50
        backlog.begin_slot(now_s, 10, {"database": 0})
        backlog.add("write", "hot", begun_s=now_s, within_s=5, gate="database")
        backlog.add("read", "hot", begun_s=now_s, within_s=5)
        if slot % 100 == 50:
            for number in range(300):
                backlog.add("other", (slot, number), begun_s=now_s, within_s=5)
    assert refused == {("write", "database"), ("read", "database")}


@given(
    st.lists(st.tuples(st.sampled_from("abc"), st.sampled_from([5, 120]), st.sampled_from([None, "database"]))),
    st.integers(1, 20),
)
def test_channels_that_cross_lanes_keep_their_order_and_use_the_whole_quota(items, quota):
    started = []
    backlog = Backlog(start=lambda item: started.append(item) or True, refuse=pytest.fail)
    for number, (channel, within_s, gate) in enumerate(items):
        backlog.add(number, channel, begun_s=0, within_s=within_s, gate=gate)
    backlog.begin_slot(0.1, quota)
    assert len(started) == min(quota, len(items))
    backlog.begin_slot(0.2, 1)
    ended = started + backlog.take_all()
    assert sorted(ended) == list(range(len(items)))
    for channel in "abc":
        numbers = [number for number in ended if items[number][0] == channel]
        assert numbers == sorted(numbers)
