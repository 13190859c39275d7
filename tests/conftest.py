"""Settings and fixtures for all tests. CONTRIBUTING.md describes the tiers."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from typing import Any

import pytest
import structlog
from hypothesis import HealthCheck, is_hypothesis_test, settings

from actorkit import PersistentActor
from tests.support.postgres import PostgresServer, running_server

# No time limits: the duration of an example depends on the machine's load. No example database: it would make a run
# depend on earlier runs.
_PATIENT = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], database=None, print_blob=True)
settings.register_profile("pinned", _PATIENT, derandomize=True)
settings.register_profile("fresh", _PATIENT, derandomize=False)
settings.load_profile("pinned")


@pytest.hookimpl(tryfirst=True)  # before -m selects by marker
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if isinstance(item, pytest.Function) and ("sim_seed" in item.fixturenames or is_hypothesis_test(item.obj)):
            item.add_marker("randomized")
            if is_hypothesis_test(item.obj):
                item.add_marker("generated")


def pytest_collection_finish() -> None:
    """Keeps the imported modules and collected tests out of garbage collections, which then take milliseconds."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session")
def postgres() -> Iterator[PostgresServer]:
    """A PostgreSQL server for all tests of this process."""
    with running_server() as server:
        yield server


@pytest.fixture(autouse=True)
def logging_as_it_was() -> Iterator[None]:
    """Commands set the level of the whole process, which would keep other tests from seeing lines."""
    before = structlog.get_config() if structlog.is_configured() else None
    yield
    if before is None:
        structlog.reset_defaults()
    else:
        structlog.configure(**before)


def _living(base: type[Any] = PersistentActor) -> list[type[Any]]:
    return [each for cls in base.__subclasses__() for each in (cls, *_living(cls))]


def _has_two_accounts() -> bool:
    """Some tests have a class named like the ``Account`` of all, and one collection does not always free it."""
    return sum(cls.entity_type is not None and cls.entity_type.name == "account" for cls in _living()) > 1


_survivors: set[int] = set()
"""The ids of the entity classes that the last collection left."""


@pytest.fixture(autouse=True)
def steady_entity_classes() -> Iterator[None]:
    """Collects the entity classes that earlier tests defined, and keeps the remaining ones alive during the test.

    A node takes all living classes for its program. A leftover class could share the name of a test's own class, and
    one that was collected between two starts would turn a rollback into a new release.
    """
    if set(map(id, _living())) != _survivors or _has_two_accounts():
        gc.collect()
        if set(map(id, _living())) <= _survivors and not _has_two_accounts():
            # No leftover class is frozen with the rest, and the next collection takes milliseconds again.
            gc.freeze()
    kept = _living()
    _survivors.clear()
    _survivors.update(map(id, kept))
    yield
    kept.clear()
