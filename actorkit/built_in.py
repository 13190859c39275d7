"""The entity types of limits, pools and schedules, which every node serves whatever its program imports.

Each is imported when it is first needed, so that other programs do not pay for it. The types of background jobs are
declared when they are first needed too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.persistence.declaration import EntityType, entity_type_of
from actorkit.workflow.background_jobs import JOB_STEPS, job_named

FIRST_RUN_EVENT: Final = "Began"
"""The name of every run's first event. A stored entity type that has this event is a workflow."""


def _debouncer() -> type[Any]:
    from actorkit.limits.debounce import Debouncer

    return Debouncer


def _limit() -> type[Any]:
    from actorkit.limits.entity import LimitEntity

    return LimitEntity


def _pauses() -> type[Any]:
    from actorkit.workflow.storage.pause_list import PauseList

    return PauseList


def _pool() -> type[Any]:
    from actorkit.workers.entity import PoolEntity

    return PoolEntity


def _schedule() -> type[Any]:
    from actorkit.schedules.schedule import Schedule

    return Schedule


def _catalog() -> type[Any]:
    from actorkit.schedules.declared import Catalog

    return Catalog


class _LazyTypes(Mapping[str, EntityType]):
    """Entity types by name. Only reading a value imports its class."""

    def __init__(self, loaders: Mapping[str, Callable[[], type[Any]]]) -> None:
        self._loaders = loaders

    def __getitem__(self, name: str) -> EntityType:
        return entity_type_of(self._loaders[name]())

    def __contains__(self, name: object) -> bool:
        return name in self._loaders

    def __iter__(self) -> Iterator[str]:
        return iter(self._loaders)

    def __len__(self) -> int:
        return len(self._loaders)


class _JobTypes(Mapping[str, EntityType]):
    """The entity type for the jobs of each module-level step, by name. Only reading a value declares its class."""

    def __getitem__(self, name: str) -> EntityType:
        try:
            return entity_type_of(job_named(name).runs)
        except DeclarationError as error:
            raise ConfigurationError(str(error)) from error

    def __contains__(self, name: object) -> bool:
        return name in JOB_STEPS

    def __iter__(self) -> Iterator[str]:
        return iter([*JOB_STEPS])

    def __len__(self) -> int:
        return len(JOB_STEPS)


JOB_TYPES: Final[Mapping[str, EntityType]] = _JobTypes()

BUILT_IN_TYPES: Final[Mapping[str, EntityType]] = _LazyTypes(
    {
        "actorkit.debounce": _debouncer,
        "actorkit.limit": _limit,
        "actorkit.pauses": _pauses,
        "actorkit.pool": _pool,
        "actorkit.schedule": _schedule,
        "actorkit.schedules": _catalog,
    }
)
