"""Catches handlers and published methods that change the state without an event.

A *watched* call notes what the state's objects hold, and looks again before each event and at its end. That costs more
than a command does, so a node watches only a handler's first calls and a sample of the later ones. It watches every
call of a handler that it has caught, or whose source shows a write. The work for one call is bounded: of a large
collection, it sees the length, the ends, and the items whose keys occur in the call's arguments, events or source.
``audit`` finds the remaining changes later.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from itertools import islice
from operator import is_
from typing import Any, Final

from actorkit.errors import DeclarationError
from actorkit.logs import get_logger
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.state_code import may_change_without_events, uses_other_packages, writes_visibly
from actorkit.persistence.undo.purity import classes_in, may_change
from actorkit.serialization import plain
from actorkit.serialization.comparison import find_difference, is_same_atom

_FIRST_CALLS: Final = 8
_SAMPLE_EVERY: Final = 499
"""A prime, so that the sample does not keep meeting the same call of a repeating pattern."""
_PARTS_MAX: Final = 500
_SUSPECT_PARTS_MAX: Final = 50_000
"""The elements that are noted if the handler's source may change the state. They take up to about 30 ms."""
_DEEP_EMITS_MAX: Final = 20
"""After a call has emitted this often, only the state's own fields are watched."""
_EMITS_MAX: Final = 2_000
_KEYS_MAX: Final = 16

_log = get_logger("actorkit.persistence")


class ChangeChecks:
    """Decides which calls of a node are watched. Its collections have at most one entry for each method."""

    def __init__(self) -> None:
        self.unwatched: dict[int, int] = {}
        """How many calls pass before the next watched one, by the ``id()`` of the handler or the published method.

        Callers count this down themselves, which saves a function call.
        """
        self._methods: dict[int, _Method] = {}
        self._changed: set[EntityType] = set()

    def watch(self, key: int, entity_type: EntityType, function: Any, state: Any, args: Sequence[Any] = ()) -> Watch:
        """Begin to watch a call, and decide which of the method's calls is the next."""
        method = self._methods.get(key)
        if method is None:
            method = _Method(key, entity_type, function)
            self._methods[key] = method
        method.watched += 1
        is_sampled = method.watched <= _FIRST_CALLS or method.watched % _SAMPLE_EVERY == 0
        is_always = (
            method.is_caught or method.is_accused or (method.watched >= _FIRST_CALLS and method.writes_visibly())
        )
        watch = Watch(self, method, state, args, may_look_far=method.is_caught or is_sampled or not is_always)
        if method.watched >= _FIRST_CALLS and not is_always:
            self.unwatched[key] = _SAMPLE_EVERY - 1 + watch.parts // _PARTS_MAX * _SAMPLE_EVERY
        return watch

    def doubts(self, entity_type: EntityType) -> bool:
        """Return whether a live state of this type may have a change that no watched call has seen."""
        return (
            entity_type in self._changed or may_change_without_events(entity_type) or uses_other_packages(entity_type)
        )

    def diverged(self, entity_type: EntityType, stream: str, path: str) -> None:
        """Report a change that an audit has found. From now on, watch each call that may make such a change."""
        suspects = [each for each in self._methods.values() if each.entity_type is entity_type and each.is_suspect()]
        for method in suspects:
            method.is_accused = True
            self.unwatched[method.key] = 0
        hint = (
            "The state differed from its events, and is recovered from them. Change it only in @applies methods, and "
            "keep these and the state's defaults deterministic."
        )
        _log.error(
            "entity.state_diverged", entity=stream, field=path, suspects=[each.name for each in suspects], hint=hint
        )

    def caught(self, method: _Method, path: str) -> DeclarationError:
        self._changed.add(method.entity_type)
        self.unwatched[method.key] = 0
        method.is_caught = True
        return DeclarationError(
            f"{method.name} changed {path} of {method.entity_type.state.__qualname__} without an event, so a recovery "
            "would lose the change. Emit an event, and change the state in its @applies method. If the entity needs no "
            "history, make it a StateActor, whose commands change the state directly"
        )

    def warn(self, method: _Method, path: str) -> None:
        self._changed.add(method.entity_type)
        if not method.has_warned:
            method.has_warned = True
            hint = "A recovery loses this change. Unless it only fills a cache, make it in an @applies method."
            _log.warning("entity.changed_without_event", handler=method.name, field=path, hint=hint)


class _Method:
    """What a node knows about one handler or published method."""

    def __init__(self, key: int, entity_type: EntityType, function: Any) -> None:
        self.key = key
        self.entity_type = entity_type
        self.name = f"{entity_type.cls.__qualname__}.{function.__name__}"
        self.constants: Sequence[Any] = getattr(getattr(function, "__code__", None), "co_consts", ())
        self.watched = 0
        self.is_caught = False
        self.is_accused = False
        """True if an audit has found a change that this method may have made."""
        self.has_warned = False
        self._code: tuple[Any, Any, Any] = (function, entity_type.cls, entity_type.state)

    def writes_visibly(self) -> bool:
        return not self.has_warned and writes_visibly(*self._code)

    def is_suspect(self) -> bool:
        return self.is_caught or may_change(*self._code)


class Watch:
    """Watches the state during one call. ``pause`` and ``resume`` surround the changes that events make."""

    def __init__(
        self, checks: ChangeChecks, method: _Method, state: Any, args: Sequence[Any], *, may_look_far: bool
    ) -> None:
        self._checks = checks
        self._method = method
        self._state = state
        self._keys: list[Any] = []
        self._parts_max = _PARTS_MAX
        self._resumed = 0
        self._error: DeclarationError | None = None
        walk = plain.Walk(state, _PARTS_MAX)
        self._is_large = not walk.is_complete
        if self._is_large:
            self._keys = _keys_in(args) + _keys_in(method.constants)
            if may_look_far and method.is_suspect():
                self._parts_max = _SUSPECT_PARTS_MAX
            walk = plain.Walk(state, self._parts_max, self._keys)
        self._groups = walk.groups
        self.parts = walk.parts

    def pause(self) -> None:
        """Look for changes since the call began or was resumed."""
        for group in self._groups:
            path = _changed_path(group)
            if path is None:
                continue
            if _may_fill_cache(group, path, self._state.__class__) or _has_only_new_defaults(group):
                # Correct programs fill private caches and read missing keys, and they must keep working.
                self._checks.warn(self._method, path)
            elif self._error is None:
                self._error = self._checks.caught(self._method, path)
        self._groups = []

    def resume(self, events: Sequence[Any] = ()) -> None:
        """Note the state as these events have left it."""
        self._resumed += 1
        if self._resumed <= _DEEP_EMITS_MAX:
            keys = self._keys
            if self._is_large:
                keys = keys + _keys_in(events)
            self._groups = plain.Walk(self._state, self._parts_max, keys).groups
            self._parts_max = _PARTS_MAX
        elif self._resumed <= _EMITS_MAX:
            cls = self._state.__class__
            held = plain.columns(cls, [self._state], with_caches=False)
            self._groups = [plain.Group("", cls, [self._state], False, (), held)]

    def end(self) -> DeclarationError | None:
        """Return the error of a call that has changed the state. That state must be discarded."""
        self.pause()
        return self._error


def _keys_in(values: Sequence[Any]) -> list[Any]:
    """Return the first atoms in some values. A handler probably uses them as keys."""
    keys: list[Any] = []
    for group in plain.Walk(tuple(values), _PARTS_MAX).groups:
        for pattern, held in group.held.items():
            if pattern != plain.LENGTH:
                keys += [each for each in held if each.__class__ in plain.EXACT_ATOMS]
    return keys[:_KEYS_MAX]


def _changed_path(group: plain.Group) -> str | None:
    """Return the path of something that has changed in these objects, and prefer a public one."""
    now = group.read()
    changed = [each for each in group.held | now if not _is_same(group.held.get(each, ()), now.get(each, ()))]
    if not changed:
        return None
    if group.cls in plain.COLLECTIONS:
        return group.path
    return plain.path_of(min(changed, key=plain.is_private), group.path)


def _is_same(before: Sequence[Any], now: Sequence[Any]) -> bool:
    return len(before) == len(now) and (all(map(is_, before, now)) or all(map(is_same_atom, before, now)))


def _may_fill_cache(group: plain.Group, path: str, state: Any) -> bool:
    """Return whether a change is private, and either outside of the declared fields or like the use of a cache."""
    private = set(re.findall(r"\b_\w*", path))
    if not private:
        return False
    for cls in classes_in(state):
        private -= set(plain.field_names(cls) or ()) - plain.uncompared_fields(cls)
    if private:
        return True
    now = group.read()
    if group.cls in plain.MAPPINGS:
        return sum(now[plain.LENGTH]) > sum(group.held[plain.LENGTH])
    if group.cls in plain.COLLECTIONS:
        return False
    for pattern, held in group.held.items():
        for old, new in zip(held, now.get(pattern, ()), strict=False):
            if old is not None and new is not None and not is_same_atom(old, new):
                return False
    return True


def _has_only_new_defaults(group: plain.Group) -> bool:
    """Return whether these are ``defaultdict``s that have grown, as reading a missing key makes them do."""
    if group.cls is not defaultdict:
        return False
    added: list[bool] = []
    for mapping, length in zip(group.objects, group.held[plain.LENGTH], strict=True):
        if len(mapping) < length or mapping.default_factory is None:
            return False
        for value in islice(reversed(mapping.values()), len(mapping) - length):
            is_nested = value.__class__ is defaultdict
            added.append(is_nested or find_difference(value, mapping.default_factory(), only_public=True) is None)
    return bool(added) and all(added)
