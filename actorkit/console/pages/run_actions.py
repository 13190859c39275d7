"""Actions on runs. A first page lists the runs, and the form that it sends names each one: no filter runs twice."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from functools import partial
from itertools import accumulate
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

import msgspec
from aiohttp import web

from actorkit.console.page import Page, PageError, Route, redirect
from actorkit.console.pages.runs import filter_of, query_of
from actorkit.console.rendering import url
from actorkit.errors import ConfigurationError
from actorkit.ids import PersistenceId
from actorkit.queries import run_actions
from actorkit.queries.run_timeline import read_run
from actorkit.queries.runs import newest_runs
from actorkit.workflow.host import RunHost
from actorkit.workflow.state import OPEN_PHASES, Phase

__all__ = ["ROUTES"]

_RUNS_MAX: Final = 5_000
_NAMES_MAX_CHARS: Final = 1 << 19
"""Runs with very long ids are listed in smaller portions."""
_STEPS_MAX: Final = 500
_OUTCOMES_MAX: Final = 500


class Kind(NamedTuple):
    phases: tuple[str, ...]
    """The phases in which the action applies."""
    done: str
    explanation: str


_KINDS: Final = {
    "retry": Kind(
        (Phase.HELD,), "retried", "A held run resumes with the current code. Finished steps do not run again."
    ),
    "signal": Kind(
        OPEN_PHASES, "signalled", "The run consumes the signal now, or when it next waits for one of this type."
    ),
    "cancel": Kind(OPEN_PHASES, "cancelled", "The run stops and compensates its steps. This cannot be undone."),
    "terminate": Kind(OPEN_PHASES, "terminated", "The run ends at once, without compensation. This cannot be undone."),
    "rewind": Kind((Phase.HELD,), "rewound", "A held run drops the step and all later ones, and runs them again."),
}


class Target(NamedTuple):
    name: str
    phase: str
    step: str


async def preview(page: Page) -> web.Response:
    action, kind = _kind(page)
    if page.actions_problem:
        raise PageError(403, "Actions are turned off", page.actions_problem)
    if page.session is None:
        return redirect(page.sign_in_url())
    store, steps, waits = page.source.store, list[str](), dict[str, str]()
    if page.names():
        name = str(page.name())
        if (timeline := await read_run(store, name)) is None:
            raise PageError(404, f"There is no run {name}", "Retention may have removed it. Ids are case-sensitive.")
        state, phases, back = timeline.state, kind.phases, url("/run", id=name)
        targets = [Target(name, state.phase, state.step)] if state.phase in phases else []
        steps = [entry.key for entry in reversed(timeline.entries) if entry.key and not entry.is_dropped]
        described = [each for each in state.waiting_for if each.startswith("signal ")]
        for place, (signal, about) in enumerate(state.waits):
            waits[f"{signal} {about.hex()}"] = described[place] if place < len(described) else f"signal {signal}"
    else:
        wanted, back = filter_of(page), url("/runs", **query_of(page))
        phases = tuple(phase for phase in kind.phases if phase in (wanted.phases or kind.phases))
        wanted = msgspec.structs.replace(wanted, phases=phases)
        found = await newest_runs(store, wanted, limit=_RUNS_MAX + 1) if phases else []
        targets = [Target(f"{run.workflow}/{run.id}", run.phase, run.step) for run in found]
    sizes = accumulate(len(quote(target.name)) + len(target.step) for target in targets[:_RUNS_MAX])
    most = sum(size <= _NAMES_MAX_CHARS for size in sizes)
    return page.render(
        "run_action.html",
        action=action,
        kind=kind,
        targets=targets[:most],
        is_cut=len(targets) > most,
        is_single=bool(page.names()),
        phases=phases,
        steps=steps[:_STEPS_MAX],
        has_more_steps=len(steps) > _STEPS_MAX,
        waits=waits,
        back=back,
    )


async def perform(page: Page) -> web.Response:
    (action, kind), pids = _kind(page), page.names()
    if not 0 < len(pids) <= _RUNS_MAX:
        raise PageError(400, "No run is selected", f"Go back and select 1 to {_RUNS_MAX:,} runs.")
    try:
        act, details = _action(page, action, pids)
    except ConfigurationError as error:
        raise PageError(400, "Nothing was changed", f"{error} Go back to correct the form.") from None
    async with page.source.host.client() as client:
        page.log_action(f"run.{action}", pids, **details)
        outcomes = [each async for each in run_actions.act_on(client.runner, pids, act, phases=page.texts("phase"))]
    if len(outcomes) == 1 and not outcomes[0].error and not outcomes[0].notes:
        return redirect(url("/run", id=outcomes[0].run, done=action))
    outcomes.sort(key=lambda outcome: (not outcome.error, not outcome.notes))
    return page.render("run_outcomes.html", kind=kind, outcomes=outcomes, most=_OUTCOMES_MAX)


def _kind(page: Page) -> tuple[str, Kind]:
    if (action := page.text("action")) not in _KINDS:
        raise PageError(400, "Invalid parameter", f"action must be one of {', '.join(_KINDS)}.")
    return action, _KINDS[action]


def _action(page: Page, action: str, pids: Sequence[PersistenceId]) -> tuple[run_actions.Action, dict[str, object]]:
    """The action with the form's arguments, and those of them that are logged."""
    if action == "terminate":
        return partial(run_actions.terminate, reason=page.text("reason")), {"reason": page.text("reason")}
    if action == "rewind":
        step, force = unquote(page.text("step_ref")) or page.text("step").strip(), bool(page.text("force"))
        return partial(run_actions.rewind, step=step, force=force), {"step": step, "force": force}
    if action == "signal":
        name, _, about = page.text("signal").strip().partition(" ")
        try:
            digest = bytes.fromhex(about)
        except ValueError:
            raise ConfigurationError("A signal's name is the name of its class, without spaces.") from None
        # Two workflows may each have their own class of this name.
        values = {
            type: run_actions.encode_signal(name, page.text("value"), workflow=_workflow(page, type))
            for type in {pid.type for pid in pids}
        }

        def send(runner: RunHost, pid: PersistenceId) -> Awaitable[Sequence[str]]:
            return run_actions.signal(runner, pid, name=name, value=values[pid.type], about=digest)

        return send, {"signal": name}
    return (run_actions.retry if action == "retry" else run_actions.cancel), {}


def _workflow(page: Page, name: str) -> object:
    runs = page.source.host.entity_type(name)
    return None if runs is None else getattr(runs.cls, "workflow", None)


ROUTES: Final = [Route("GET", "/runs/action", preview), Route("POST", "/runs/action", perform, "act")]
