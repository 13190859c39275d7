"""A test's nodes do not see the entity classes and workflows of other test files."""

import gc

from actorkit import PersistentActor, Run, workflow
from actorkit._util import program
from tests.support import entity_classes
from tests.support.entity_classes import module_of


@workflow(name="lint-isolated")
async def isolated(run: Run) -> None:
    pass


def test_only_the_classes_of_this_file_are_visible():
    visible = program.entity_classes(PersistentActor)
    for cls in visible:
        visible += program.entity_classes(cls)
    assert {module for module in map(module_of, visible) if module.startswith("tests.")} == {__name__}


def test_the_collected_classes_do_not_make_every_test_collect_garbage(monkeypatch):
    """A collection before each test would take longer than the tests."""
    lasting = [cls for cls in entity_classes._living() if "<locals>" not in cls.__qualname__]
    monkeypatch.setattr(entity_classes, "_living", lambda: lasting)
    monkeypatch.setattr(entity_classes, "_known", {})
    monkeypatch.setattr(gc, "freeze", lambda: None)
    entity_classes._collect_leftovers()
    assert entity_classes._is_steady()
