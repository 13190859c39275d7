"""A published method that is inherited, overridden or called, and indexed fields named like parameters of changes."""

from dataclasses import dataclass

import pytest

from actorkit import PersistentActor, View, by, by_range, command, published, query
from actorkit.errors import DeclarationError
from actorkit.persistence.indexes import declared_indexes
from actorkit.readmodel import at_least
from actorkit.readmodel.reading.lww_map import LwwMap
from actorkit.testing import given
from tests.persistence.actors import AccountState, Put


class Named:
    @published
    def label(self) -> str:
        return f"{type(self).__name__} {self.entity_id}"


class Jar(Named, PersistentActor[AccountState, Put]):
    @command
    def put(self, amount: int) -> int:
        self.emit(Put(amount))
        return self.coins()

    @query
    def one_more(self) -> int:
        return self.coins() + 1

    @published
    def coins(self) -> int:
        return self.state.balance


class GlassJar(Jar):
    contents = Jar.coins


class MagicJar(Jar):
    @published
    def coins(self) -> int:
        return 10 * super().coins()


class MagicGlassJar(GlassJar, MagicJar):
    pass


def shown(view):
    return {id: entry.value for id, entry in view.items().items()}


async def test_each_class_has_its_own_view(actor_system):
    classes = [Jar, GlassJar, MagicJar, MagicGlassJar]
    system = await actor_system(*classes)
    for amount, cls in enumerate(classes, 1):
        await system.get(cls, "j").put(amount)
    assert shown(system.view(Jar.coins)) == {"j": 1}
    assert shown(system.view(GlassJar.coins)) == {"j": 2}
    assert shown(system.view(GlassJar.contents)) == {"j": 2}
    assert shown(system.view(MagicJar.coins)) == {"j": 30}
    assert shown(system.view(MagicGlassJar.coins)) == {"j": 40}
    assert shown(system.view(MagicGlassJar.contents)) == {"j": 4}
    for cls in classes:
        assert shown(system.view(cls.label)) == {"j": f"{cls.__name__} j"}
    with pytest.raises(DeclarationError, match="Named"):
        system.view(Named.label)


async def test_commands_and_queries_can_call_a_published_method(actor_system):
    system = await actor_system(Jar, MagicJar)
    assert await system.get(Jar, "j").put(2) == 2
    assert await system.get(Jar, "j").one_more() == 3
    assert await system.get(MagicJar, "j").put(2) == 20
    with pytest.raises(AttributeError, match="no command or query named 'coins'"):
        system.get(Jar, "j").coins()


def test_given_checks_what_the_tested_class_publishes():
    given(GlassJar).when(lambda jar: jar.put(2)).publishes(GlassJar.coins, 2).publishes(Jar.coins, 2)
    outcome = given(MagicJar).when(lambda jar: jar.put(2)).publishes(MagicJar.coins, 20).publishes(Jar.coins, 20)
    with pytest.raises(DeclarationError, match=r"MagicJar .*GlassJar\.coins"):
        outcome.publishes(GlassJar.coins, 2)


@dataclass(frozen=True)
class Guest:
    present: bool
    after: int


def guests(*indexes):
    values = LwwMap(indexed=declared_indexes("it", Guest, indexes))
    values.publish("ann", 1, Guest(True, 1))
    values.publish("bob", 1, Guest(False, 2))
    return values, View(values)


@pytest.mark.parametrize(("name", "value"), [("present", True), ("present", False), ("after", 0)])
def test_an_argument_that_could_be_a_condition_is_refused(name, value):
    _, view = guests(by("present", "after"))
    with pytest.raises(TypeError, match=f"indexed field '{name}'"):
        view.changes(**{name: value})


def test_a_query_can_filter_by_such_fields():
    values, view = guests(by_range("after"))
    assert list(view.find(after=2).entries) == ["bob"]
    changes = view.select(after=at_least(2)).changes(present=True)
    values.publish("cyd", 1, Guest(True, 0))
    assert [change.id for change in changes.ready(9)] == ["bob"]
    assert changes.ready(9) == []
