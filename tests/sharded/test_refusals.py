"""What a sharded actor cannot do is refused, with an error that says so."""

from datetime import timedelta

import pytest

import actorkit
from actorkit import ActorSystem, HandlerFailed, PersistentActor, Run, ShardedActor, command, published, workflow
from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.journal.memory import MemoryJournal
from tests.sharded.actors import Items, Probe, Saved, Shelf, life
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def forget_local_classes():
    """A class lives until it is collected, and the nodes of later tests must not find these."""
    yield
    for base, declaration in ((ShardedActor, "__sharded_type__"), (PersistentActor, "entity_type")):
        for cls in base.__subclasses__():
            if cls.__module__ == __name__ and "<locals>" in cls.__qualname__:
                setattr(cls, declaration, None)


async def test_an_idempotency_key(system):
    with pytest.raises(TypeError, match="takes no idempotency key"):
        system.get(Probe, "p").add.options(idempotency_key="k")


async def test_a_transaction(system):
    with pytest.raises(TypeError, match="ShardedActor"):
        await actorkit.atomically(system.get(Shelf, "s").save([1]), system.get(Probe, "p").add(1))
    assert await system.get(Shelf, "s").load() == []
    assert life("p") == []


@pytest.mark.parametrize("how", ["send", "remind", "outside"])
async def test_a_message_or_reminder(system, how):
    class Sender(PersistentActor[Items, Saved], name=f"sender-{how}"):
        @command
        def go(self) -> None:
            if how == "send":
                self.send(self.get(Probe, "p").add(1))
            elif how == "remind":
                self.remind("later", self.get(Probe, "p").add(1), after=timedelta(0))
            else:
                self.send(made_outside)

    made_outside = system.get(Probe, "p").add(1)
    with pytest.raises(HandlerFailed, match=r"(?i)sharded"):
        await system.get(Sender, "s").go()
    made_outside.close()


async def test_a_posted_command_or_a_message_of_another_release(system):
    with pytest.raises(ConfigurationError, match="Probe is a ShardedActor"):
        system.region.known("Probe")


systems = []


@workflow
async def asks_an_actor(run: Run, through_the_system: bool) -> int:
    if through_the_system:
        return await systems[-1].get(Probe, "p").add(1)
    return await run.get(Probe, "p").add(1)


@pytest.mark.parametrize("through_the_system", [False, True])
async def test_a_call_from_a_workflow_function(system, through_the_system):
    systems.append(system)
    run = system.get(asks_an_actor, "r")
    await run.start(through_the_system)

    async def problem():
        status = await run.status()
        return status.phase == "held" and status.why

    assert "@step" in await until(problem)
    assert life("p") == []
    systems.clear()


async def test_its_past(system):
    with pytest.raises(DeclarationError, match="ShardedActor"):
        await system.state_at(Probe, "p", version=1)
    with pytest.raises(DeclarationError, match="ShardedActor"):
        system.events(Probe, "p")


async def test_the_name_of_an_entity_class_whichever_comes_first(system):
    class Late(ShardedActor, name="Shelf"): ...

    with pytest.raises(DeclarationError, match="'Shelf'"):
        system.get(Late, "a")
    with pytest.raises(DeclarationError, match="'Shelf'"):
        await ActorSystem(entities=[Late]).start()
    async with ActorSystem() as other:
        assert other.region.handler("Shelf", "load") is Shelf.entity_type.handlers["load"]

    class Entity(PersistentActor[Items, Saved], name="Probe"): ...

    with pytest.raises(DeclarationError, match="'Probe'"):
        system.get(Entity, "a")


async def test_the_name_of_stored_events():
    journal = MemoryJournal()
    async with ActorSystem(journal) as system:
        await system.get(Shelf, "s").save([1])

    class Converted(ShardedActor, name="Shelf"): ...

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Shelf, "entity_type", None)
        with pytest.raises(DeclarationError, match="'Shelf'"):
            await ActorSystem(journal).start()


async def test_two_classes_of_one_name_unless_one_is_listed():
    class One(ShardedActor, name="twin"): ...

    class Other(ShardedActor, name="twin"):
        @command
        def which(self) -> str:
            return "other"

    async with ActorSystem(entities=[Other]) as system:
        assert await system.get(Other, "a").which() == "other"
        with pytest.raises(DeclarationError, match="'twin'"):
            system.get(One, "a")
    with pytest.raises(DeclarationError, match="'twin'"):
        await ActorSystem(entities=[One, Other]).start()


def unannotated(self, n): ...


def total(self) -> int: ...


def started(self) -> None: ...


@pytest.mark.parametrize(
    ("members", "options", "named"),
    [
        ({}, {"idle": 5}, "timedelta"),
        ({}, {"idle": timedelta(0)}, "timedelta"),
        ({}, {"name": "a/b"}, "slash"),
        ({"timers": []}, {}, "timers"),
        ({"supervision": "restart"}, {}, "SupervisionStrategy"),
        ({"started": command(started)}, {}, "started"),
        ({"unannotated": command(unannotated)}, {}, "annotation"),
        ({"total": published(total)}, {}, "@published"),
    ],
)
def test_a_wrong_declaration(members, options, named):
    with pytest.raises(DeclarationError, match=named):
        type("Wrong", (ShardedActor,), members, **options)
