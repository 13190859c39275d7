"""Each call gets a new state object, so an attribute of the instance must not keep the old one."""

from functools import cached_property

from actorkit import StateActor, atomically, command, published, query
from tests.state_actor.kit import Count, restarted


class Rules:
    def __init__(self, state):
        self.state = state

    def add(self, n):
        self.state.total += n
        return self.state.total


class Helped(StateActor[Count], name="state.helped"):
    @cached_property
    def rules(self):
        return Rules(self.state)

    @command
    def add(self, n: int) -> int:
        return self.rules.add(n)

    @query
    def read(self) -> int:
        return self.rules.state.total

    @published
    def total(self) -> int:
        return self.rules.state.total


async def test_a_change_through_a_cached_helper_is_stored(actor_system):
    system = await actor_system(Helped)
    helped = system.get(Helped, "a")
    assert await helped.read() == 0
    assert [await helped.add(1) for _ in range(3)] == [1, 2, 3]
    await atomically(helped.add(1), helped.add(1))
    assert system.view(Helped.total).get("a").value == 5
    system = await restarted(actor_system, system, Helped)
    assert await system.get(Helped, "a").read() == 5
