"""The fates of a convoy's members against a serial run, and the lanes against their connected entities."""

from itertools import combinations
from types import SimpleNamespace

from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit._base.ids import NO_TRACE
from actorkit.transactions.convoy import ConvoyMember, fates_of
from actorkit.transactions.hops import Hop
from actorkit.transactions.lanes import AGE_MAX_S, Demand, Lanes, suits
from actorkit.transactions.records import Share

ENTITIES = "abcde"
orders = st.dictionaries(st.sampled_from(ENTITIES), st.sampled_from([-2, -1, 0, 1]), min_size=2, max_size=3)


def after_trip(wanted, expected, balances):
    """Return the members as the last entity has them. An order is rejected where it would leave less than nothing."""
    balances = dict(balances)
    versions = dict.fromkeys(ENTITIES, 0)
    members = []
    for number, (order, expects_rejection) in enumerate(zip(wanted, expected, strict=False)):
        shares = []
        rejected = None
        kept = 0
        for entity, change in sorted(order.items()):
            if rejected is None and balances[entity] + change < 0:
                rejected = len(shares)
            shares.append(Share(entity, versions[entity], int(rejected is None and change != 0)))
            if rejected is None and not expects_rejection:
                kept += 1
                balances[entity] += change
                versions[entity] += change != 0
        hop = Hop((), shares=tuple(shares), rejected=rejected, is_remembered=True)
        members.append(ConvoyMember(str(number), str(number), 1, NO_TRACE, hop, expects_rejection, kept))
    return members


@settings(max_examples=50)
@given(st.lists(orders, min_size=1, max_size=12), st.lists(st.sampled_from([False, False, True]), min_size=12))
def test_the_decided_members_have_the_results_of_a_serial_run(wanted, expected):
    balances = dict.fromkeys(ENTITIES, 2)
    versions = dict.fromkeys(ENTITIES, 0)
    fates = fates_of(after_trip(wanted, expected, balances), (), 10_000)
    assert fates[0].what == "stored" or expected[0]
    for order, fate in zip(wanted, fates, strict=True):
        if fate.what != "stored":
            continue
        assert [share.after for share in fate.record.shares] == [versions[entity] for entity in sorted(order)]
        is_possible = all(balances[entity] + change >= 0 for entity, change in order.items())
        assert (fate.rejected is None) == is_possible
        if is_possible:
            for entity, change in order.items():
                balances[entity] += change
                versions[entity] += change != 0


@settings(max_examples=50)
@given(st.lists(orders, min_size=2, max_size=12), st.sets(st.sampled_from(ENTITIES), max_size=3))
def test_the_lasting_records_show_the_order_of_members_that_depend_on_each_other(wanted, state_actors):
    wanted = [order for order in wanted if any(order.values())]
    members = after_trip(wanted, [False] * 12, dict.fromkeys(ENTITIES, 100))
    records = [fate.record for fate in fates_of(members, state_actors, 10_000)]
    lasting = [
        [each for each in record.shares if each.events and each.stream not in state_actors] for record in records
    ]
    depends_on = [set() for _ in records]
    follows = [set() for _ in records]
    for earlier, later in combinations(range(len(records)), 2):
        common = wanted[earlier].keys() & wanted[later].keys()
        if any(wanted[earlier][entity] or wanted[later][entity] for entity in common):
            depends_on[later] |= {earlier} | depends_on[earlier]
        is_named = any(each.id == str(earlier) and each.share in lasting[earlier] for each in records[later].follows)
        is_before = any(
            (one.stream, one.after + 1) == (other.stream, other.after)
            for one in lasting[earlier]
            for other in lasting[later]
        )
        if is_named or is_before:
            follows[later] |= {earlier} | follows[earlier]
    for number in range(len(records)):
        if lasting[number]:
            assert follows[number] == {earlier for earlier in depends_on[number] if lasting[earlier]}


def riding(*streams):
    return SimpleNamespace(requests=streams)


@given(st.lists(st.lists(st.sampled_from("abcdefghij"), min_size=2, max_size=3, unique=True), max_size=8))
def test_transactions_share_a_lane_if_a_chain_of_entities_joins_them(baskets):
    lanes = Lanes()
    groups = []
    for basket in baskets:
        lanes.add(riding(*basket), 0)
        joined = [group for group in groups if group & set(basket)]
        groups = [group for group in groups if group not in joined] + [set(basket).union(*joined)]
    found = set(lanes.of.values())
    assert sorted(sorted(lane.streams) for lane in found) == sorted(map(sorted, groups))
    assert sum(len(lane.waiting) for lane in found) == len(baskets)


def test_one_transaction_ties_two_sales_together_only_for_a_while():
    lanes = Lanes()
    lane = lanes.add(riding("hall 1", "hall 2"), 0)
    counts = []
    for now_s in (AGE_MAX_S, 2 * AGE_MAX_S):
        lanes.add(riding("type 1", "hall 1"), now_s)
        lane = lanes.add(riding("type 2", "hall 2"), now_s)
        lane.waiting.clear()
        counts.append(len(lanes.renew(lane, now_s)))
    assert counts == [1, 2]
    for lane in set(lanes.of.values()):
        assert lanes.renew(lane, 3 * AGE_MAX_S) == []
    assert lanes.of == {}


@given(st.lists(st.lists(st.sampled_from("abcdefghij"), min_size=2, max_size=4, unique=True), min_size=1, max_size=40))
def test_demand_is_the_share_of_a_transactions_second_most_common_entity(baskets):
    demand = Demand()
    for number, basket in enumerate(baskets, 1):
        counts = sorted(sum(entity in each for each in baskets[:number]) for entity in basket)
        assert demand.count(basket, 0) == counts[-2] / number


def test_a_transaction_suits_a_convoy_if_two_of_its_entities_are_busy_and_common():
    assert suits(busy=2, demand=1 / 20, has_shared_lane=False)
    assert not suits(busy=1, demand=1, has_shared_lane=True)
    assert not suits(busy=2, demand=1 / 40, has_shared_lane=False)
    assert suits(busy=2, demand=1 / 40, has_shared_lane=True)
    assert not suits(busy=2, demand=1 / 100, has_shared_lane=True)


def test_demand_follows_a_new_sale_and_forgets_after_a_pause():
    demand = Demand()
    for number in range(10_000):
        share = demand.count([f"payer {number}", "shop"], 0)
    assert share < 1 / 500
    assert [demand.count(["type", "hall"], 0) for _ in range(60)][-1] > 1 / 20
    assert demand.count(["night 1", "night 2"], 2 * AGE_MAX_S) == 1
