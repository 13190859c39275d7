"""Killing: a workflow is run once to learn its boundaries, and once for each of them, where its process dies."""

from __future__ import annotations

from collections.abc import Coroutine, Sequence
from typing import Any

import msgspec

from actorkit.persistence.actor import PersistentActor
from actorkit.testing.bodies import bodies_watched
from actorkit.testing.lives import Acts, Lives, Part, Story
from actorkit.testing.requests import expected_call
from actorkit.testing.systems import logging_set_up
from actorkit.workflow.dependencies import Override

__all__ = ["Deaths", "killed_everywhere"]


class Deaths(msgspec.Struct, frozen=True, kw_only=True):
    """The report on a workflow that was killed everywhere: it has ended each time, and the check has held."""

    run: str
    boundaries: tuple[str, ...]
    """The last thing that happened before each death."""
    twice: tuple[str, ...]
    """Functions marked with ``@step`` that have acted twice. Between an act and its record there is always room for a
    death, so these are all that have an outcome."""
    unkeyed: tuple[str, ...]
    """Functions in ``twice`` whose repetition nobody could recognise: they have not asked for ``step_key()``, or have
    acted again under another one."""
    never: tuple[str, ...]
    """Functions that have acted in the run without a death, and not in some run with one."""

    def __str__(self) -> str:
        keyed = [name for name in self.twice if name not in self.unkeyed]
        return "\n".join(
            [
                f"{self.run} has ended after each of {len(self.boundaries)} deaths; functions that can act",
                f"    twice, under the same step_key():  {', '.join(keyed) or 'none'}",
                f"    twice, and nobody could tell:      {', '.join(self.unkeyed) or 'none'}",
                f"    never:                             {', '.join(self.never) or 'none'}",
            ]
        )


def killed_everywhere(
    start: Coroutine[Any, Any, bool],
    *,
    before: Part | None = None,
    meanwhile: Part | None = None,
    check: Part | None = None,
    entities: Sequence[type[PersistentActor[Any, Any]]] = (),
    dependencies: Sequence[Override] = (),
    outage_s: float = 1.0,
) -> Deaths:
    """Runs a workflow once, then once more for each boundary, where its process dies and another one takes over::

        def test_money_survives_every_death() -> None:
            killed_everywhere(to(transfer, "t").start("ann", "bob", 30), before=ann_has_money, check=no_money_is_lost)

    A boundary is where something has just been stored, or a function marked with ``@step`` has just done something.

    ``before``, ``meanwhile`` and ``check`` are async functions that get the running system. ``before`` prepares each
    run: entities, and whatever functions reach (see ``faked``). ``meanwhile`` is the world around a run that has begun,
    such as whoever sends its signals; it is begun again if its process died before it was over. ``check`` comes when
    the run has ended, and raises what is wrong. ``entities`` and ``dependencies`` are those of ``ActorSystem``.
    ``outage_s`` passes between two processes: with an hour, timeouts and reminders are over by then.

    Raises ``AssertionError`` where a run does not end, is held, or could not undo something, and where the body does
    what belongs into steps; and whatever ``check`` raises. A note says which death it was.
    """
    __tracebackhide__ = True
    call = expected_call(start, 'to(transfer, "t-17").start("ann", "bob", 30)')
    story = Story(
        start=call,
        before=before,
        meanwhile=meanwhile,
        check=check,
        entities=entities,
        dependencies=dependencies,
        outage_s=outage_s,
    )
    with logging_set_up():
        alive = Lives(story)
        with bodies_watched():
            alive.run()
        boundaries = tuple(alive.passed)
        killed: list[Acts] = []
        for number in range(1, len(boundaries) + 1):
            lives = Lives(story, dies_at=number, expected=boundaries)
            lives.run()
            killed.append(lives.acts)
    return _judged(str(call.pid), boundaries, alive.acts, killed)


def _judged(run: str, boundaries: tuple[str, ...], alive: Acts, killed: Sequence[Acts]) -> Deaths:
    twice, unkeyed, never = set[str](), set[str](), set[str]()
    for acts in killed:
        again = {act for act, times in acts.begun.items() if times > 1}
        under_another = (acts.names - alive.names).keys() & alive.names.keys()
        twice |= {name for name, _ in again} | under_another
        unkeyed |= {name for name, _ in again - acts.asked_key} | under_another
        never |= alive.names.keys() - acts.names.keys()
    return Deaths(
        run=run,
        boundaries=boundaries,
        twice=tuple(sorted(twice)),
        unkeyed=tuple(sorted(unkeyed)),
        never=tuple(sorted(never)),
    )
