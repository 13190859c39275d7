"""Compares the placements of a pool's entity with a model that searches one list."""

from dataclasses import dataclass
from itertools import count
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit import Rule, Workers
from actorkit.persistence.recovering.snapshots import describe_round_trip_loss, encode_state
from actorkit.testing import ActorSystems
from actorkit.workers import entity
from actorkit.workers.monitor import PoolMonitor
from actorkit.workers.state import WorkerOffer
from actorkit.workflow.storage.stored_state import stored_state

pytestmark = pytest.mark.slow

NAME = "model-pool"
ENTER = st.tuples(st.just("enter"), st.sampled_from("xy"), st.sampled_from("abc"), st.integers(0, 1), st.integers(0, 3))
OFFER = st.tuples(st.just("offer"), st.sampled_from("vw"), st.integers(0, 3), st.sampled_from(["x", "y", "xy"]))
OTHER = st.tuples(st.sampled_from(["leave", "leave", "lose", "lose", "retire", "wait", "restart"]), st.integers(0, 9))
RULES = st.builds(Rule, at_once=st.none() | st.integers(1, 3), per_second=st.sampled_from([None, None, 0.1]))


@dataclass
class Ticket:
    id: int
    step: str
    key: str
    priority: int
    lost: int
    worker: str = ""
    avoid: str = ""


class Model:
    def __init__(self, total, each_key):
        self.total, self.each_key, self.turns = total, each_key, count(1)
        self.tickets, self.workers, self.served = [], {}, {}
        self.recent = []
        """The keys that were served since the last wait. A wait refills each rate's only token."""

    def free(self, ticket):
        for worker, (slots, steps) in self.workers.items():
            own = [each for each in self.tickets if each.worker == worker]
            if ticket.step in steps and len(own) < slots and sum(each.lost >= 3 for each in (ticket, *own)) < 2:
                yield worker != ticket.avoid, slots - len(own), worker

    def may_start(self, ticket):
        for rule, keys in ((self.total, "abc"), (self.each_key, ticket.key)):
            if sum(each.key in keys for each in self.tickets if each.worker) == rule.at_once:
                return False
            if rule.per_second and set(keys) & set(self.recent):
                return False
        return not ticket.worker and any(self.free(ticket))

    def fill(self):
        while ready := list(filter(self.may_start, self.tickets)):
            ticket = min(ready, key=lambda each: (-each.priority, max(each.id, self.served.get(each.key, 0)), each.id))
            ticket.worker, self.served[ticket.key] = max(self.free(ticket))[2], next(self.turns)
            self.recent.append(ticket.key)


async def compare(systems, model, operations):
    system, state = await systems(shards=1), None

    def call(*arguments):
        return system.runner.services.workers.call(NAME, *arguments)

    async def offer(worker, slots, steps):
        address = system.runner.services.workers.address
        await call("sync", WorkerOffer(worker, "", address, slots, tuple(steps)), 1, (), (), ())
        model.workers[worker] = slots, steps
        model.fill()

    await offer("v", 1, "xy")
    for operation in operations:
        placed = [each for each in model.tickets if each.worker]
        match operation:
            case "enter", step, key, priority, lost:
                model.tickets.append(ticket := Ticket(next(model.turns), step, key, priority, lost))
                await call("enter", ticket.id, "run/a", step, key, priority, 0, lost, "")
            case "offer", *arguments:
                await offer(*arguments)
            case "leave", n if model.tickets:
                model.tickets.remove(ticket := (placed + model.tickets)[n % len(model.tickets)])
                await call("leave", (ticket.id,))
            case "lose", n if placed:
                ticket = placed[n % len(placed)]
                ticket.worker, ticket.avoid, ticket.lost = "", ticket.worker, ticket.lost + 1
                await call("lose", ticket.id, state.placed[ticket.id].token)
            case "retire", n:
                model.workers.pop(worker := "vw"[n % 2], None)
                for ticket in placed:
                    if ticket.worker == worker:
                        ticket.worker, ticket.avoid = "", worker
                await call("retire", worker)
            case "wait", _:
                systems.clock.jump(11)
                model.recent.clear()
                await call("leave", ())
            case "restart", _:
                await system.stop()
                system = await systems(journal=system.store, shards=1)
                for worker, offered in list(model.workers.items()):
                    await offer(worker, *offered)
        model.fill()
        state = await stored_state(system.store, entity.PoolEntity, f"actorkit.pool/{NAME}")
        found = dict.fromkeys(state.waiting, "") | {id: each.worker for id, each in state.placed.items()}
        assert found == {each.id: each.worker for each in model.tickets}
        # The pool does not check its snapshots itself.
        assert describe_round_trip_loss(state, encode_state(state)) is None


@pytest.mark.heavy
@pytest.mark.parametrize(
    "examples", [pytest.param(40, marks=pytest.mark.slow), pytest.param(2_000, marks=pytest.mark.long)]
)
def test_the_pool_places_tickets_as_the_model_does(examples):
    @settings(max_examples=examples, deadline=None)
    @given(RULES, RULES, st.lists(ENTER | OFFER | OTHER, min_size=30, max_size=60), st.sampled_from([-25, 1_000]))
    def check(total, each_key, operations, checkpoint_events):
        Workers(NAME, total=total, each_key=each_key)
        systems = ActorSystems()
        # The tickets have no runs, so the pool must not ask for them.
        with patch.object(PoolMonitor, "tell"), patch.object(entity, "_CHECKPOINT_EVENTS", checkpoint_events):
            systems.run(compare(systems, Model(total, each_key), operations))

    check()
