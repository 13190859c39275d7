"""Every ``get`` names the remedy when its first argument is neither an entity class, a workflow nor a step."""

import pytest

from actorkit import Event, HandlerFailed, PersistentActor, Run, State, applies, command, workflow
from actorkit._node.client import Client

REMEDY = r"'Cart'.*get\(Cart, id\).*@workflow"


class Unused(Event, name="addressing.unused"):
    pass


class Empty(State):
    @applies(Unused)
    def unused(self, event: Unused) -> None: ...


class Caller(PersistentActor[Empty, Unused], name="addressing.caller"):
    @command
    def call(self) -> None:
        self.get("Cart", "c")


@workflow
async def misaddressed(run: Run) -> str:
    try:
        run.get("Cart", "c")
    except TypeError as error:
        return str(error)
    return "no error"


async def test_on_a_node(actor_system):
    system = await actor_system(Caller)
    with pytest.raises(TypeError, match=REMEDY):
        system.get("Cart", "c")
    with pytest.raises(TypeError, match=r"function .*@workflow"):
        system.get(test_on_a_node, "c")
    with pytest.raises(HandlerFailed, match=REMEDY):
        await system.get(Caller, "c").call()
    assert "get(Cart, id)" in await system.get(misaddressed, "r")()


def test_on_a_client(tmp_path):
    with pytest.raises(TypeError, match=REMEDY):
        Client(f"sqlite:///{tmp_path}/journal.db").get("Cart", "c")
