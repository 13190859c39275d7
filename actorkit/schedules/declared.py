"""Applies the schedules that a program passes to ``ActorSystem``.

Each node publishes a digest of its declarations as a member label. The declarations apply once all labels are equal. So
an old node that restarts during a rolling release cannot undo the release, and a rollback applies like any release.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from hashlib import blake2b
from typing import Final

import msgspec
import structlog

from actorkit.cluster.cluster import Cluster
from actorkit.cluster.member import Member
from actorkit.errors import CallError, ConfigurationError
from actorkit.persistence.actor import PersistentActor
from actorkit.persistence.commands import command
from actorkit.persistence.encoding import check_size
from actorkit.persistence.events import Event, field
from actorkit.persistence.housekeeping import checkpoint_if_due
from actorkit.persistence.state import State, applies
from actorkit.schedules.cron import SchedulePlan
from actorkit.schedules.schedule import ID_MAX_CHARS, Schedule
from actorkit.schedules.timetable import DECLARED

__all__ = ["Catalog", "Declarations"]

_log = structlog.get_logger("actorkit.schedules")

_LABEL: Final = "actorkit.schedules"
_DECLARED_MAX: Final = 1_000
_NAME_MAX_CHARS: Final = ID_MAX_CHARS - len(DECLARED)
_RETRY_S: Final = 1.0


class Declared(Event):
    digests: dict[str, bytes]


class CatalogState(State):
    digests: dict[str, bytes] = field(default_factory=dict[str, bytes])

    @applies(Declared)
    def declare(self, event: Declared) -> None:
        self.digests = event.digests


class Catalog(PersistentActor[CatalogState, Declared], name="actorkit.schedules"):
    """Knows which schedules are declared, so that it can remove those that a release has dropped."""

    __keep__ = timedelta(days=7)

    @command
    def declare(self, plans: dict[str, SchedulePlan]) -> None:
        old, new = self.state.digests, {name: plan.digest for name, plan in plans.items()}
        if new != old:
            for name in sorted(name for name in {*old, *new} if old.get(name) != new.get(name)):
                self.send(self.get(Schedule, DECLARED + name).declare(plans.get(name)))
            self.emit(Declared(new))
            checkpoint_if_due(self)


class Declarations:
    """The declared schedules of one node. Raises ``ConfigurationError`` for an invalid name or plan."""

    def __init__(self, plans: Mapping[str, SchedulePlan]) -> None:
        self._plans = dict(plans)
        if len(self._plans) > _DECLARED_MAX:
            raise ConfigurationError(
                f"A program can declare at most {_DECLARED_MAX:,} schedules, not {len(self._plans):,}. Create the "
                "others with system.get(Schedule, id).set(...)."
            )
        for name, plan in self._plans.items():
            _check(name, plan)
        check_size("the declared schedules", msgspec.msgpack.encode(self._plans))
        digests = sorted((name, plan.digest) for name, plan in self._plans.items())
        self.labels = {_LABEL: blake2b(msgspec.msgpack.encode(digests), digest_size=8).hexdigest()}

    async def apply(self, cluster: Cluster, get: Callable[[type[Catalog], str], Catalog]) -> None:
        """Declare the schedules whenever the members have changed and agree on them. Runs until it is cancelled."""
        differing: list[str] = []
        async for members in cluster.follow():
            before, differing = differing, self._differing(members)
            if differing and differing != before:
                _log.info("schedules.not_applied_yet", why="these nodes declare other schedules", nodes=differing)
            while not self._differing(cluster.members):
                # Without a valid lease, this node's view of the members may be old.
                if cluster.valid():
                    with suppress(CallError):
                        await get(Catalog, "all").declare(self._plans)
                        break
                await asyncio.sleep(_RETRY_S)

    def _differing(self, members: Sequence[Member]) -> list[str]:
        """The nodes that declare other schedules. Nodes without shards count only if no owner declares any."""
        declaring = [member for member in members if _LABEL in member.labels]
        voting = [member for member in declaring if member.owns] or declaring
        return [member.node.name for member in voting if member.labels[_LABEL] != self.labels[_LABEL]]


def _check(name: object, plan: object) -> None:
    if not isinstance(name, str) or not 1 <= len(name) <= _NAME_MAX_CHARS or not name.isprintable():
        raise ConfigurationError(
            f"The name of a schedule must have 1 to {_NAME_MAX_CHARS} printable characters, not {name!r:.60}."
        )
    if not isinstance(plan, SchedulePlan):
        raise ConfigurationError(
            f"Schedule {name!r} is {plan!r:.80}, which is not a plan. Write Cron('30 2 * * *').runs(workflow, ...)."
        )
