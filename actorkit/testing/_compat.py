"""The former names of the testing kit. See ``actorkit._compat``."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Final

from msgspec.structs import replace

from actorkit._compat.names import Gone, Old, add_old_names
from actorkit._compat.patching import Removed, extend, with_keywords
from actorkit._compat.system import INSTEAD_OF_SINGLETONS, add_singletons
from actorkit._compat.warning import deprecated
from actorkit.testing import checkers, faulty_journal
from actorkit.testing.checkers import History, Reading, Violation
from actorkit.testing.given import Scenario, Then
from actorkit.testing.systems import ActorSystems

__all__ = ["DeprecatedHistory", "DeprecatedScenario", "DeprecatedSystems", "DeprecatedThen", "check_growth"]

_INSTEAD_OF_CALLING: Final = (
    "entities no longer wait for each other; send the call with self.send(...), and expect it with "
    ".sends(to(Other, id).command(...))"
)
_READINGS_MIN: Final = 8
_start_system: Final = ActorSystems.__call__


@extend(Scenario)
class DeprecatedScenario:
    """Members that are added to the results of ``given`` and ``when``."""

    calling = Removed("given(...).calling()", _INSTEAD_OF_CALLING)
    prepare = Removed("given(...).prepare()", _INSTEAD_OF_CALLING)


@extend(Then)
class DeprecatedThen:
    """Members that are added to ``Then``."""

    def starts_timer(self: Any, name: str, after_s: float) -> Any:
        """Deprecated: use ``reminds``."""
        __tracebackhide__ = True
        deprecated("starts_timer()", "use reminds(name, after=timedelta(...))")
        return self.reminds(name, after=timedelta(seconds=after_s))

    def cancels_timer(self: Any, name: str) -> Any:
        """Deprecated: use ``forgets``."""
        __tracebackhide__ = True
        deprecated("cancels_timer()", "use forgets(name)")
        return self.forgets(name)

    def and_when_timer(self: Any, name: str) -> Any:
        """Deprecated: use ``and_when_due``."""
        __tracebackhide__ = True
        deprecated("and_when_timer()", "use and_when_due(name)")
        return self.and_when_due(name)


@extend(ActorSystems)
class DeprecatedSystems:
    """Accepts ``actor_system(singletons=...)``."""

    @with_keywords(_start_system)
    async def __call__(self: Any, *entities: Any, singletons: Sequence[type[Any]] = (), **options: Any) -> Any:
        if singletons:
            deprecated("actor_system(singletons=...)", INSTEAD_OF_SINGLETONS)
        system = await _start_system(self, *entities, *singletons, **options)
        add_singletons(system, singletons)
        return system


@extend(History)
class DeprecatedHistory:
    """Members that are added to ``History``."""

    @classmethod
    def merged(cls: Any, histories: Sequence[History]) -> History:
        """Deprecated: use one ``Recorder``. Operations within the same microsecond count as concurrent."""
        deprecated("History.merged()", "record all clients with one Recorder")
        operations = [
            replace(operation, invoked_order=0, completed_order=0)
            for history in histories
            for operation in history.operations
        ]
        operations.sort(key=lambda each: (each.invoked_us, each.client, each.number))
        numbered = tuple(replace(each, number=number) for number, each in enumerate(operations, 1))
        return History(numbered, None, "; ".join(history.ran for history in histories if history.ran))


def check_growth(
    readings: Iterable[Reading], *, allowed: Mapping[str, float], warm_up: float = 0.25
) -> list[Violation]:
    """Deprecated: use ``check_limits``. Compares the lowest readings of the first and the last quarter of a run."""
    by_name: dict[str, list[Reading]] = {name: [] for name in allowed}
    for reading in sorted(readings, key=lambda reading: reading.at_us):
        by_name.get(reading.name, []).append(reading)
    violations: list[Violation] = []
    for name, found in by_name.items():
        warm = [reading.value for reading in found[int(len(found) * warm_up) :]]
        if len(warm) < _READINGS_MIN:
            raise ValueError(
                f"{name} has {len(warm)} readings after warming up, but at least {_READINGS_MIN} are needed."
            )
        quarter = len(warm) // 4
        first, last = min(warm[:quarter]), min(warm[-quarter:])
        if last - first > allowed[name]:
            what = f"its floor rose from {first:g} to {last:g}, and {allowed[name]:g} are allowed"
            violations.append(Violation("P9", name, what))
    return violations


for _module in ("actorkit.testing", "actorkit.testing.given"):
    add_old_names(sys.modules[_module], {"Outcome": Old("actorkit.testing:Then"), "Calling": Gone(_INSTEAD_OF_CALLING)})
add_old_names(checkers, {"check_growth": Old(f"{__name__}:check_growth", "use check_limits")})
add_old_names(faulty_journal, {"Fault": Old("actorkit.testing.faulty_journal:BatchFault")})
