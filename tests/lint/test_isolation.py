"""A test's nodes depend neither on the entity classes of other test files nor on the machine's speed."""

import gc

import pytest

from actorkit import ActorSystem, PersistentActor, Run, SystemSettings, workflow
from actorkit._base import program
from actorkit.cluster import ClusterSettings
from tests.support import entity_classes
from tests.support.entity_classes import module_of
from tests.support.leases import PATIENT


@workflow(name="lint-isolated")
async def isolated(run: Run) -> None:
    pass


def test_only_the_classes_of_this_file_are_visible():
    visible = program.entity_classes(PersistentActor)
    for cls in visible:
        visible += program.entity_classes(cls)
    folders = ("tests.", "examples.", "bench.")
    assert {module for module in map(module_of, visible) if module.startswith(folders)} == {__name__}


def test_the_collected_classes_do_not_make_every_test_collect_garbage(monkeypatch):
    """A collection before each test would take longer than the tests."""
    lasting = [cls for cls in entity_classes._living() if "<locals>" not in cls.__qualname__]
    monkeypatch.setattr(entity_classes, "_living", lambda: lasting)
    monkeypatch.setattr(entity_classes, "_known", {})
    monkeypatch.setattr(gc, "freeze", lambda: None)
    entity_classes._collect_leftovers()
    assert entity_classes._is_steady(lasting)


async def test_a_node_on_real_time_has_a_long_lease():
    async with ActorSystem() as system:
        assert system.clustering.cluster.settings == PATIENT


@pytest.mark.short_lease
async def test_a_test_of_failure_detection_keeps_the_default_lease():
    async with ActorSystem() as system:
        assert system.clustering.cluster.settings == ClusterSettings()


async def test_a_node_keeps_the_lease_that_its_test_sets():
    own = ClusterSettings(lease_s=90)
    async with ActorSystem(settings=SystemSettings(cluster=own)) as system:
        assert system.clustering.cluster.settings == own
