"""Whatever a state is made of, it equals a replay of its events after any command, abort, deletion and restart."""

import csv
import itertools
import random
import warnings

import msgspec
import pytest
from structlog.testing import capture_logs

from actorkit import Rejected
from actorkit.persistence.checks.audit import Audit
from actorkit.persistence.history import plain
from actorkit.persistence.recovering.snapshots import (
    UNDECODABLE_SNAPSHOT,
    encode_state,
    restore_in_slices,
)
from actorkit.persistence.user_code.hidden_values import find_hidden_value, may_hide_values
from actorkit.persistence.user_code.purity import may_change
from actorkit.persistence.user_code.set_order import find_use_of_set_order, may_see_set_order
from actorkit.testing import given
from examples.capacity_service.domain import PoolState
from examples.capacity_service.entity import Pool
from tests.persistence.catalogue import ENTRIES, NOT_PLAIN, PLAIN, Entry, Indexed, drawn_module, portrait
from tests.persistence.kit import ScriptedJournal
from tests.support.tiers import slow_after
from tests.support.waiting import until

STEPS = ["command", "command", "command", "abort", "reject", "delete", "aborted deletion", "restart"]
TOUR = ["abort", "command", "command", "abort", "reject", "reject", "restart", "command", "aborted deletion", "delete"]


@pytest.fixture
def draw(tmp_path, monkeypatch):
    return lambda *names: drawn_module(names, tmp_path, monkeypatch)


async def follow(nodes, module, steps, rng, snapshot_every=2):
    """Take the steps, compare the live state with a replay after each, and return the journal."""
    journal = nodes.journal()
    system = await nodes.start(journal, snapshot_every_events=snapshot_every)
    replay = module.Drawn()
    for number, step in enumerate(steps):
        holder = system.get(module.Holder, "a")
        n = rng.randrange(9)
        if step == "restart":
            await system.stop()
            system = await nodes.start(ScriptedJournal(journal.inner), snapshot_every_events=snapshot_every)
        elif step == "reject":
            with pytest.raises(Rejected):
                await holder.change(n, rejects=True)
        elif step.startswith("abort"):
            declined = system.get(module.Holder, "b").change(0, rejects=True)
            with pytest.raises(Rejected):
                await system.atomically(holder.change(n, deletes=step != "abort"), declined)
        else:
            await holder.change(n, deletes=step == "delete")
            if step == "delete":
                replay = module.Drawn()
            replay.changed(module.Changed(n))
        await until(lambda system=system: system.snapshots.is_idle)
        await system.get(module.Holder, "a").look()
        assert portrait(module.LIVE, {}) == portrait(replay, {}), steps[: number + 1]
    return journal.inner


def use_small_slices(monkeypatch):
    monkeypatch.setattr("actorkit.persistence.recovering.snapshots._LARGE_PARTS", 2)
    monkeypatch.setattr("actorkit.persistence.recovering.slices._SLICE_PARTS", 2)
    monkeypatch.setattr("actorkit.persistence.recovering.slices._SLICE_BYTES", 6)


@pytest.mark.verifies("P7")
@pytest.mark.parametrize("is_large", [False, pytest.param(True, marks=pytest.mark.thorough)])
async def test_ordinary_states_have_snapshots(nodes, draw, monkeypatch, is_large):
    if is_large:
        use_small_slices(monkeypatch)
    module = draw(*PLAIN)
    with capture_logs() as lines:
        journal = await follow(nodes, module, [*TOUR, *["command"] * 30, "restart", "command"], random.Random(1))
    assert [line for line in lines if "snapshot" in line["event"]] == []
    assert await journal.load_snapshots("drawn/a")
    assert not any(line["event"] == "entity.state_diverged" for line in lines)
    assert len(plain(module.LIVE)["recent"]) == 7
    with warnings.catch_warnings(action="error"):
        given(module.Holder, module.Changed(1)).when(lambda holder: holder.change(2))


@pytest.mark.thorough
@pytest.mark.verifies("P7")
@pytest.mark.parametrize("name", NOT_PLAIN)
async def test_any_other_state_is_replayed_and_its_field_is_named(nodes, draw, name):
    module = draw(name)
    with capture_logs() as lines:
        await follow(nodes, module, TOUR, random.Random(1))
    if name in module.Holder.entity_type.code.set_order:
        # A set of numbers keeps its snapshots until one gives another state; see ``test_snapshot_audit``.
        return
    assert name in next(line["why"] for line in lines if line["event"] == "entity.no_snapshot")
    with warnings.catch_warnings(action="error"), pytest.raises((UserWarning, AssertionError), match=name):
        given(module.Holder).when(lambda holder: holder.change(2))


@pytest.mark.thorough
@pytest.mark.verifies("P7")
@pytest.mark.parametrize("number", slow_after(4, range(200), long_after=4))
async def test_a_drawn_state_always_equals_its_replay(nodes, draw, monkeypatch, sim_seed, number):
    rng = random.Random(f"{sim_seed}/{number}")
    names = rng.sample(list(PLAIN), 3) + rng.sample(list(NOT_PLAIN), rng.randrange(2))
    if number % 2:
        use_small_slices(monkeypatch)
    module = draw(*names)
    # No snapshot keeps the order of a set. The node keeps snapshots until it sees a difference.
    snapshot_every = 1_000 if module.Holder.entity_type.code.set_order and names[-1] in NOT_PLAIN else 2
    await follow(nodes, module, rng.choices(STEPS, k=25), rng, snapshot_every)


@pytest.mark.thorough
async def test_an_attribute_is_not_taken_for_the_field_of_another_class(nodes, draw):
    await follow(nodes, draw("slim", "desk"), ["abort"], random.Random(1))


async def test_a_snapshot_from_the_journal_names_the_field_that_it_cannot_encode(nodes, draw):
    with capture_logs() as lines:
        await follow(nodes, draw("bill", "tickets"), ["command"] * 2, random.Random(1))
    assert "tickets cannot be encoded" in next(line["why"] for line in lines if line["event"] == "entity.no_snapshot")


def test_an_audit_tells_a_changed_field_from_an_equal_one(draw):
    module = draw(*PLAIN)
    live = module.Drawn()
    live.changed(module.Changed(2))
    decoded = module.Holder.entity_type.state_encoding.decode(encode_state(live))
    audit = Audit(live, 0)
    live.changed(module.Changed(5))
    assert audit.find_change(decoded) is None
    for name in PLAIN:
        changed = msgspec.structs.replace(decoded, **{name: getattr(live, name)})
        assert name in Audit(changed, 0).find_change(decoded)


def test_an_audit_does_not_circle_between_parents_and_children():
    node = msgspec.defstruct("Node", ["parent", "children", "size"])

    def tree(size):
        root = node(None, [], 0)
        root.children += [node(root, [], size) for _ in range(3)]
        return root

    audit = Audit(tree(1), 0)
    assert len(audit._columns) < 20
    assert audit.find_change(tree(1)) is None
    assert audit.find_change(tree(2)) == "children[...].size"


def test_an_audit_accepts_nan_in_a_key():
    def histograms():
        return [{float("nan"): 1}, {("price", float("nan"))}]

    assert Audit(histograms(), 0).find_change(histograms()) is None


async def first_snapshot(nodes, module):
    journal = await follow(nodes, module, ["command"] * 2, random.Random(1))
    [snapshot] = await journal.load_snapshots("drawn/a")
    [event] = await journal.read_stream("drawn/a", after=1, limit=1)
    return snapshot, event


def test_a_capacity_pool_keeps_its_undo_log():
    assert not may_hide_values(PoolState)
    assert not Pool.entity_type.code.is_doubted


@pytest.mark.thorough
@pytest.mark.verifies("P7")
@pytest.mark.parametrize(
    "entry",
    [
        Entry("list[int]", "count()", "self.out += [each for _, each in zip([n], X)]"),
        Entry("Any", "[0] * 900 + [count()] + [0] * 900", "self.out += [each for _, each in zip([n], X[900])]"),
        Entry("Any", "{1, 8}", "self.out += list(X); X.update(range(20, 90))"),
    ],
)
async def test_an_abort_restores_what_the_declared_types_hide(nodes, draw, monkeypatch, entry):
    monkeypatch.setitem(ENTRIES, "hidden", entry)
    await follow(nodes, draw("hidden"), ["abort", "command", "abort", "command"], random.Random(1))


@pytest.mark.thorough
@pytest.mark.parametrize(
    "value",
    [
        "[1, 2].__iter__()",
        "[*map(iter, [[1]])]",
        "defaultdict(count)[0]",
        "dict.fromkeys('a', count())",
        "list(itertools.tee([1]))",
        "csv.reader(['a'])",
        "random.Random(1)",
        "getattr([1], '__iter__')()",
        "Bill()",
        "Desk()",
    ],
)
@pytest.mark.parametrize("size", [2_000, 60_000])
def test_what_is_not_understood_is_not_undone_however_deep_it_lies(draw, monkeypatch, value, size):
    monkeypatch.setitem(ENTRIES, "large", Entry("Any", f"[0] * {size}", f"X[900] = {value}"))
    module = draw("large")
    vars(module).update(csv=csv, itertools=itertools, random=random)
    state = module.Drawn()
    state.changed(module.Changed(1))
    assert find_hidden_value(state) is not None


@pytest.mark.parametrize(
    "change",
    [
        "X.append(Line(str(n).strip()))",
        "X.append(float(unknown(n)))",
        "X.append(sum(a * b for a, b in enumerate(X)))",
        "pairs = zip(X, X); X.extend(pairs)",
        "X.append(n in {1, 2})",
    ],
)
def test_a_large_document_whose_code_keeps_no_iterator_is_undone(draw, monkeypatch, change):
    monkeypatch.setitem(ENTRIES, "large", Entry("Any", "[0] * 60_000", change))
    assert find_hidden_value(draw("large").Drawn()) is None


async def test_a_snapshot_is_ignored_whatever_its_decoding_raises(nodes, draw, monkeypatch):
    module = draw("indexed")
    snapshot, event = await first_snapshot(nodes, module)
    monkeypatch.setattr(Indexed, "by_place", property(), raising=False)
    assert await restore_in_slices(module.Holder.entity_type, snapshot, event) == UNDECODABLE_SNAPSHOT


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("change", "sees_order"),
    [
        ("n = next(iter(X))", True),
        ("n = (X - {n}).pop()", True),
        ("n, *rest = X", True),
        ("n = min(X, key=abs)", True),
        ("for each in X: self.out.append(each)", True),
        ("self.out.extend(X)", True),
        ("for each in sorted(X): self.out.append(each)", False),
        ("X = {each for each in X if each > n}", False),
        ("n = sum(each for each in X) + len(X) + (n in X)", False),
        ("if X: X.update(event.some)", False),
        ("for each in event.some: X.add(each)", False),
    ],
)
def test_code_that_sees_the_order_of_a_set_is_found(draw, monkeypatch, change, sees_order):
    monkeypatch.setitem(ENTRIES, "some", Entry("set[int]", "set()", change))
    place = find_use_of_set_order(draw("some").Drawn)
    assert bool(place) is sees_order


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("change", "is_tried"),
    [
        ("n = X.pop()", True),
        ("n = list(X)[0]", True),
        ("for each in X: break", True),
        ("for each in X: n += each", True),
        ("for each in sorted(X): X.discard(each)", False),
        ("n = max(X) + len(X)", False),
    ],
)
def test_only_code_that_may_see_the_order_of_a_set_is_worth_a_trial(draw, monkeypatch, change, is_tried):
    monkeypatch.setitem(ENTRIES, "some", Entry("set[int]", "set()", change))
    module = draw("some")
    assert may_see_set_order(module.Drawn, module.Changed) is is_tried


def count_down(self, wishes: list[int]) -> None:
    left = self.state.mapping[0]
    for wish in wishes:
        left -= min(wish, left)


def test_counting_down_a_number_from_the_state_keeps_the_undo_log(draw):
    module = draw("mapping")
    assert not may_change(count_down, module.Holder, module.Drawn)
