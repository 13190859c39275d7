"""Settings and fixtures for all tests. CONTRIBUTING.md describes the tiers."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from typing import Any

import pytest
import structlog
from hypothesis import HealthCheck, is_hypothesis_test, settings

from actorkit import PersistentActor
from tests.postgres import PostgresServer, running_server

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


def _living() -> list[type[PersistentActor[Any, Any]]]:
    return PersistentActor.__subclasses__()


@pytest.fixture(autouse=True)
def one_account() -> None:
    """Some tests have classes named like the ``Account`` of all, which live until they are collected."""
    if sum(cls.entity_type is not None and cls.entity_type.name == "account" for cls in _living()) > 1:
        gc.collect()
