"""A command stores the state that it has seen, even the parts that came from defaults."""

from uuid import UUID, uuid4

import pytest

from actorkit import Rejected, State, StateActor, atomically, command, field
from actorkit.testing import given
from tests.state_actor.kit import Count, Counter, restarted, versions


class Login(State):
    token: UUID = field(default_factory=uuid4)
    visits: int = 0


class Session(StateActor[Login], name="state.session"):
    @command
    def open(self) -> UUID:
        return self.state.token

    @command
    def visit(self) -> None:
        self.state.visits += 1

    @command
    def close(self) -> None:
        self.delete()


def failing(system):
    return system.get(Counter, "z").add(-1)


@pytest.mark.parametrize("earlier", ["nothing", "deletion", "deletion and restart", "deletion and abort"])
async def test_a_generated_default_that_a_command_has_seen_is_durable(actor_system, earlier):
    system = await actor_system(Session, Counter)
    if "deletion" in earlier:
        await system.get(Session, "a").visit()
        await system.get(Session, "a").close()
    if "restart" in earlier:
        system = await restarted(actor_system, system, Session, Counter)
    if "abort" in earlier:
        with pytest.raises(Rejected):
            await atomically(system.get(Session, "a").visit(), failing(system))
        with pytest.raises(Rejected):
            await atomically(system.get(Session, "a").visit(), system.get(Session, "a").close(), failing(system))
    token = await system.get(Session, "a").open()
    stored = await versions(system.store, "a", "state.session")
    assert await system.get(Session, "a").open() == token
    system = await restarted(actor_system, system, Session)
    assert await system.get(Session, "a").open() == token
    assert await versions(system.store, "a", "state.session") == stored


def test_given_runs_a_command_that_changes_nothing():
    given(Counter).when(lambda counter: counter.add(0)).and_when(lambda counter: counter.current_version()).replies(1)
    stored = given(Counter, Count(2)).when(lambda counter: counter.add(0))
    stored.and_when(lambda counter: counter.current_version()).replies(1)
