"""An operator's actions on workflow runs. They go through a running node, which need not know the workflow."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from inspect import isclass
from typing import Any, Final, TypeAlias

import msgspec

from actorkit.errors import ConfigurationError, Rejected
from actorkit.ids import PersistenceId
from actorkit.serialization.encoding import Encoding, check_size
from actorkit.serialization.models import validated
from actorkit.workflow.calls import run_call
from actorkit.workflow.entity import RunEntity
from actorkit.workflow.host import RunHost
from actorkit.workflow.outcomes import GIVEN_MAX_BYTES
from actorkit.workflow.state import OPEN_PHASES, Phase
from actorkit.workflow.texts import storable

__all__ = ["Action", "Outcome", "act_on", "cancel", "encode_signal", "fork", "retry", "rewind", "signal", "terminate"]

_CALLS_AT_ONCE: Final = 100
_BUILT_IN: Final[dict[str, type]] = {cls.__name__: cls for cls in (str, int, float, bool, list, dict)}

Action: TypeAlias = Callable[[RunHost, PersistenceId], Awaitable[Sequence[str]]]
"""Acts on one run, and returns notes for the operator."""


class Outcome(msgspec.Struct, frozen=True):
    """What an action did to one run."""

    run: str
    notes: Sequence[str] = ()
    error: str = ""
    """Set if the action failed."""


async def act_on(
    runner: RunHost, runs: Sequence[PersistenceId], action: Action, *, phases: Collection[str] = ()
) -> AsyncIterator[Outcome]:
    """Acts on exactly these runs, and yields an outcome for each. With ``phases``, a run in another phase fails."""

    async def act(pid: PersistenceId) -> Sequence[str]:
        if phases and (phase := await _phase(runner, pid)) not in phases:
            raise Rejected(f"The run is now {phase}, so it no longer matches the filter and was left alone.")
        return await action(runner, pid)

    for begin in range(0, len(runs), _CALLS_AT_ONCE):
        batch = runs[begin : begin + _CALLS_AT_ONCE]
        for pid, answer in zip(batch, await asyncio.gather(*map(act, batch), return_exceptions=True), strict=True):
            if isinstance(answer, BaseException):
                yield Outcome(str(pid), error=str(answer) or repr(answer))
            else:
                yield Outcome(str(pid), answer)


async def retry(runner: RunHost, pid: PersistenceId) -> Sequence[str]:
    """Resumes a held run with the current code."""
    await _open_phase(runner, pid)
    await run_call(runner.region, pid, RunEntity.resume)
    return ()


async def cancel(runner: RunHost, pid: PersistenceId) -> Sequence[str]:
    """Cancels a run, which compensates its steps."""
    phase = await _open_phase(runner, pid)
    await run_call(runner.region, pid, RunEntity.cancel)
    if phase == Phase.HELD:
        return ["The run is held, so it will be cancelled once its code is fixed. To end it now, use `terminate`."]
    return ()


async def terminate(
    runner: RunHost, pid: PersistenceId, *, reason: str, descendants: bool = False, key: str | None = None
) -> Sequence[str]:
    """Ends a run without running its code. The nodes end its ``descendants`` afterwards."""
    method = RunEntity.terminate_tree if descendants else RunEntity.terminate
    call = run_call(runner.region, pid, method, storable(reason))
    call.key = key
    return [f"not compensated: {each}" for each in await call]


async def fork(
    runner: RunHost,
    pid: PersistenceId,
    *,
    id: str | None = None,
    step: str | None = None,
    force: bool = False,
    key: str | None = None,
) -> Sequence[str]:
    """Runs a run again under a new id. One ``key`` can serve many runs."""
    return [f"forked as {await runner.ends.fork(pid, id=id, step=step, force=force, key=key)}"]


async def rewind(runner: RunHost, pid: PersistenceId, *, step: str, force: bool) -> Sequence[str]:
    """Takes a held run back to the point before a step."""
    return [f"dropped {each}" for each in await runner.ends.rewind(pid, step, force=force)]


async def signal(runner: RunHost, pid: PersistenceId, *, name: str, value: bytes, about: bytes) -> Sequence[str]:
    """Sends a value that ``encode_signal`` has made. ``about`` is the digest from the run's wait, or empty."""
    await run_call(runner.region, pid, RunEntity.signal, name, value, about)
    return ()


def encode_signal(name: str, json: str, *, workflow: Any = None) -> bytes:
    """Checks JSON against the signal's class and encodes it: a run that consumed an invalid signal would be held.

    The class is looked up in the module of ``workflow``, then in all imported modules. Raises ``ConfigurationError``.
    """
    cls = _signal_class(name, workflow)
    try:
        value, _ = Encoding(cls, f"{name} cannot be a signal").store(
            msgspec.json.decode(json, type=cls, dec_hook=validated), name
        )
        check_size(name, value, GIVEN_MAX_BYTES)
    except (msgspec.MsgspecError, TypeError, ValueError, RecursionError) as error:
        raise ConfigurationError(f"This value is not valid for the signal {name}: {error}.") from None
    return value


def _signal_class(name: str, workflow: Any) -> type:
    near = getattr(getattr(workflow, "function", None), "__globals__", {}).get(name, _BUILT_IN.get(name))
    if isclass(near) and near.__name__ == name:
        return near
    anywhere = (getattr(module, "__dict__", {}).get(name) for module in list(sys.modules.values()))
    found = {each for each in anywhere if isclass(each) and each.__name__ == name}
    if len(found) != 1:
        problem = "Several imported classes are" if found else "No imported class is"
        raise ConfigurationError(
            f"{problem} named {name!r}, so the signal cannot be checked. Use the console of a node that runs the "
            "workflow, or pass the workflow's module to `actorkit console --app`."
        )
    return found.pop()


async def _phase(runner: RunHost, pid: PersistenceId) -> str:
    phase = (await run_call(runner.region, pid, RunEntity.status)).phase
    if not phase:
        raise Rejected("There is no run of this id.")
    return phase


async def _open_phase(runner: RunHost, pid: PersistenceId) -> str:
    if (phase := await _phase(runner, pid)) not in OPEN_PHASES:
        raise Rejected(f"The run has already finished (phase: {phase}).")
    return phase
