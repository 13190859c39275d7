"""Generated calls, restarts and pauses, against a dict of plain values."""

import asyncio
import copy

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from actorkit import HandlerFailed, Rejected
from actorkit.journal.memory import MemoryJournal
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from actorkit.testing.systems import ActorSystems
from tests.sharding.retention.kit import faults_of
from tests.state_actor.kit import Count, Counter, restarted

pytestmark = pytest.mark.thorough

IDS = "ab"
CALLS = st.tuples(
    st.sampled_from(IDS),
    st.sampled_from(["add", "add", "note", "replace", "crash", "close", "read"]),
    st.integers(-3, 3),
)
STEPS = st.one_of(
    st.tuples(st.just("together"), st.lists(CALLS, min_size=1, max_size=4)),
    st.tuples(st.just("atomically"), st.lists(CALLS, min_size=1, max_size=4)),
    st.tuples(st.just("keyed"), st.sampled_from([("a", "add", 2), ("b", "add", -2), ("a", "close", 0)])),
    st.tuples(st.just("keyed transaction"), st.sampled_from([1, 2, -1])),
    st.tuples(st.just("fault"), st.sampled_from([BatchFault.UNCERTAIN_LOST, BatchFault.UNCERTAIN_STORED])),
    st.tuples(st.sampled_from(["restart", "pause"]), st.none()),
)


def call_of(system, id, name, n, key=None):
    method = getattr(system.get(Counter, id), name)
    if key is not None:
        method = method.options(idempotency_key=key)
    if name == "crash":
        return method(deletes=n > 0)
    if name == "close":
        return method(then=max(n, 0))
    return method(*{"note": [str(n)], "read": []}.get(name, [n]))


def apply(model, id, name, n):
    """Change the dict ``model``, which has only the entities that exist. Return the reply, or the error's class."""
    before = model.get(id, Count())
    after = copy.deepcopy(before)
    reply = None
    if name == "crash":
        return HandlerFailed
    if name == "read":
        return after
    if name == "add":
        after.total += n
        reply = after.total
        if reply < 0:
            return Rejected
    elif name == "note":
        after.notes.append(str(n))
        reply = list(after.notes)
    elif name == "replace":
        after = Count(n)
    else:
        model.pop(id, None)
        reply = before
        after = Count(max(n, 0))
    if name != "close" or after != Count():
        model[id] = after
    return reply


def apply_atomically(model, calls):
    draft = dict(model)
    replies = []
    for call in calls:
        replies.append(apply(draft, *call))
        if replies[-1] in (Rejected, HandlerFailed):
            return replies[-1]
    model.clear()
    model.update(draft)
    return tuple(replies)


async def outcome(call):
    try:
        return await call
    except (Rejected, HandlerFailed) as error:
        return type(error)


async def compare(systems, steps):
    journal = FaultyJournal(MemoryJournal())
    system = await systems(Counter, journal=journal, shards=2)
    model = {}
    by_key = {}
    for kind, what in steps:
        if kind == "together":
            found = await asyncio.gather(*(outcome(call_of(system, *call)) for call in what))
            assert found == [apply(model, *call) for call in what]
        elif kind == "atomically":
            found = await outcome(system.atomically(*(call_of(system, *call) for call in what)))
            assert found == apply_atomically(model, what)
        elif kind == "keyed":
            if what not in by_key:
                by_key[what] = apply(model, *what)
            assert await outcome(call_of(system, *what, key=repr(what))) == by_key[what]
        elif kind == "keyed transaction":
            calls = [("a", "add", what), ("b", "add", 0)]
            if what not in by_key:
                by_key[what] = apply_atomically(model, calls)
            transaction = system.atomically(*(call_of(system, *call) for call in calls), idempotency_key=str(what))
            assert await outcome(transaction) == by_key[what]
        elif kind == "fault":
            journal.faults.clear()
            journal.faults.append(what)
        elif kind == "restart":
            system = await restarted(systems, system, Counter, shards=2)
        else:
            await asyncio.sleep(10)
        view = system.view(Counter.total)
        await view.caught_up(deadline_s=30)
        assert {id: entry.value for id, entry in view.items().items()} == {id: model[id].total for id in model}
    for id in IDS:
        assert await system.get(Counter, id).read() == model.get(id, Count())
    assert await faults_of(system.store) == []


@settings(max_examples=30, deadline=None)
@given(st.lists(STEPS, min_size=4, max_size=20))
@example([("together", [("b", "add", 0)]), ("keyed transaction", 1), ("together", [("b", "add", 1)]), ("pause", None)])
def test_a_state_actor_behaves_like_a_plain_value(steps):
    systems = ActorSystems()
    systems.run(compare(systems, steps))
