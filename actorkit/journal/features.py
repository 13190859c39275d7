"""Marks a journal that uses a feature which release 0.1.1 would misread. The mark locks that release out.

The mark has three parts, all written in one transaction or before it:

- a row ``feature:<name>`` in ``meta``. A release that does not know the name refuses to open the journal.
- ``FEATURES_OFFSET`` added to ``meta.schema``. Release 0.1.1 takes that for a newer schema, and refuses to open it.
- a trigger on ``member``, which then rejects the heartbeats of 0.1.1 nodes that had opened the journal earlier.

Release 0.2.0 misreads only ``packing``, a name that it does not know.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final, TypeAlias, get_args

import msgspec

from actorkit.errors import ConfigurationError
from actorkit.journal.parts import parts_of
from actorkit.journal.protocols import Feature, MemberStore

__all__ = ["FEATURES_OFFSET", "FeatureMarker", "Heartbeats", "check_stopped", "features_in", "meta_name"]

FEATURES_OFFSET: Final = 1000

Heartbeats: TypeAlias = Mapping[str, int]
"""The number of heartbeats of each member."""

_PREFIX: Final = "feature:"
_RECORD_0_1_1: Final = b"\x92\x98"
"""The first bytes of a 0.1.1 node's heartbeat record: a MessagePack pair whose first item has eight fields.
Later releases write more fields.
"""
_PROTOCOL_FIELD, _PROTOCOL_0_2_0 = 8, 2
"""The index of ``Member.protocol`` among the fields of a heartbeat record, and its value in release 0.2.0."""
_SILENT_POLLS: Final = 12
_POLL_S: Final = 0.25
"""The pause between two checks for heartbeats of older nodes. A node counts as stopped if it is silent for
``_SILENT_POLLS`` pauses, which add up to the default lease.
"""


def meta_name(feature: Feature) -> str:
    return _PREFIX + feature


def features_in(place: str, meta_names: Iterable[str]) -> frozenset[Feature]:
    """Return the features that a journal uses, given the names of the rows in its table ``meta``.

    Raises ``ConfigurationError`` for an unknown feature. The message calls the journal ``place``.
    """
    names = {name.removeprefix(_PREFIX) for name in meta_names if name.startswith(_PREFIX)}
    known: tuple[Feature, ...] = get_args(Feature)
    if unknown := names.difference(known):
        raise ConfigurationError(
            f"{place} uses {', '.join(sorted(unknown))}, which this version of actorkit does not support. Install the "
            "newer version that wrote it."
        )
    return frozenset(feature for feature in known if feature in names)


def _misreads(record: bytes, feature: Feature) -> bool:
    return record.startswith(_RECORD_0_1_1) or (feature == "packing" and _is_of_0_2_0(record))


def _is_of_0_2_0(record: bytes) -> bool:
    try:
        return bool(msgspec.msgpack.decode(record)[0][_PROTOCOL_FIELD] == _PROTOCOL_0_2_0)
    except (msgspec.DecodeError, LookupError, TypeError):
        return False


def check_stopped(feature: Feature, members: Iterable[tuple[str, int, bytes]], stopped: Heartbeats) -> None:
    """Raise ``ConfigurationError`` if a running node has a release that would misread ``feature``.

    ``stopped`` holds an earlier count of each node's heartbeats. A node is running unless its count is still the same.
    """
    live = [name for name, beats, record in members if _misreads(record, feature) and stopped.get(name) != beats]
    if live:
        raise ConfigurationError(
            f"The journal cannot use {feature} yet, because nodes of an older release of actorkit are running and "
            f"would misread it: {', '.join(sorted(live)[:5])}. Upgrade or stop those nodes, then try again."
        )


class FeatureMarker:
    """Implements a store's ``use_feature``, which locks out older releases. Concurrent callers share one attempt.

    The store supplies ``mark``: a function that calls ``check_stopped`` and records the feature, in one transaction.
    """

    def __init__(self, store: MemberStore, mark: Callable[[Feature, Heartbeats], Awaitable[None]]) -> None:
        self._members = parts_of(store).members
        self._mark = mark
        self._marked: set[tuple[Feature, int]] = set()
        self._attempts: dict[Feature, asyncio.Task[None]] = {}

    async def use(self, feature: Feature, generation: int) -> None:
        """Record that the journal uses ``feature``.

        This is done again in each new ``generation`` of the journal, because a fail-over or restore may lose the mark.
        """
        if (feature, generation) in self._marked:
            return
        if feature not in get_args(Feature):
            raise ValueError(f"{feature!r} is not a journal feature: use one of {', '.join(get_args(Feature))}")
        attempt = self._attempts.get(feature)
        if attempt is None or attempt.done():
            attempt = self._attempts[feature] = asyncio.create_task(self._attempt(feature, generation))
            attempt.add_done_callback(lambda task: task.cancelled() or task.exception())
        await asyncio.shield(attempt)

    async def _attempt(self, feature: Feature, generation: int) -> None:
        # A killed node stays in the list of members until another node removes it.
        members = await self._old_members(feature)
        stopped = {name: beats for name, beats, _ in members}
        for _ in range(_SILENT_POLLS):
            if not members:
                break
            await asyncio.sleep(_POLL_S)
            members = await self._old_members(feature)
            check_stopped(feature, members, stopped)
        await self._mark(feature, stopped)
        self._marked.add((feature, generation))

    async def _old_members(self, feature: Feature) -> list[tuple[str, int, bytes]]:
        present = await self._members.list_members()
        return [(each.member, each.beats, each.record) for each in present if _misreads(each.record, feature)]
