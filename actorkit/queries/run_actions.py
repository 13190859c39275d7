"""An operator's actions on workflow runs. They go through a running node, which need not know the workflow.

Each action stores the caller's ``actorkit.context``, whose key ``operator`` says who took it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from secrets import token_hex
from typing import Final, NamedTuple, ParamSpec, TypeAlias, TypeVar

import msgspec

from actorkit.call_context import capture
from actorkit.errors import IdempotencyKeyReused, Rejected
from actorkit.ids import PersistenceId
from actorkit.journal.records import stored_or_archived_since
from actorkit.persistence.commands import HandlerDeclaration
from actorkit.persistence.handling.key_filter import keys_window_us
from actorkit.workflow.model.failures import HoldCause, cause_of_hold
from actorkit.workflow.model.messages import RunStatus
from actorkit.workflow.model.state import OPEN_PHASES, Phase
from actorkit.workflow.model.texts import storable
from actorkit.workflow.replaying import rewinding
from actorkit.workflow.replaying.forking import derived_id
from actorkit.workflow.runner.host import RunHost
from actorkit.workflow.storage.calls import run_call
from actorkit.workflow.storage.entity import RunEntity
from actorkit.workflow.storage.listing import ListedRun
from actorkit.workflow.storage.status import shows_pause
from actorkit.workflow.storage.stored_state import stored_state

P = ParamSpec("P")
R = TypeVar("R")

KEY_MAX_CHARS: Final = 200
FORKED_AS: Final = "forked as "
FINISHED: Final = (Phase.DONE, Phase.REFUSED, Phase.STUCK)
RESUMABLE: Final = (Phase.PAUSED, Phase.HELD, Phase.RUNNING)
"""A run that was paused stays ``running`` until its attempts in flight have ended."""
_CALLS_AT_ONCE: Final = 200


class Target(NamedTuple):
    """One run of an action, with the action's idempotency key."""

    runner: RunHost
    pid: PersistenceId
    key: str | None

    async def command(self, method: HandlerDeclaration[RunEntity, P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        call = run_call(self.runner.region, self.pid, method, *args, **kwargs)
        call.key, call.trace = self.key, capture.trace()
        return await call

    async def status(self, phases: Collection[str], otherwise: str = "has already finished (phase: {})") -> RunStatus:
        """Raises ``Rejected`` unless the run is in one of the ``phases``, or this very action has moved it on."""
        status = await run_call(self.runner.region, self.pid, RunEntity.status)
        if not status.phase:
            raise Rejected("There is no run of this id.")
        if status.phase not in phases and not await self.is_repeated():
            raise Rejected(f"The run {otherwise.format(status.phase)}.")
        return status

    async def is_repeated(self) -> bool:
        store, settings = self.runner.region.services.store, self.runner.region.services.settings
        since_us = stored_or_archived_since(self.runner.services.clock.wall_us() - keys_window_us(settings))
        return self.key is not None and await store.find_key(str(self.pid), self.key, since_us=since_us) is not None


Action: TypeAlias = Callable[[Target], Awaitable[Sequence[str]]]
"""Acts on one run, and returns notes for the operator."""


class Outcome(msgspec.Struct, frozen=True):
    """What an action did to one run."""

    run: str
    notes: Sequence[str] = ()
    error: str = ""
    """Set if the action failed."""


async def act_on(
    runner: RunHost, runs: Sequence[PersistenceId], action: Action, *, key: str | None, phases: Collection[str] = ()
) -> AsyncIterator[Outcome]:
    """Acts on exactly these runs, and yields an outcome for each. With ``phases``, a run in another phase fails."""

    async def act(pid: PersistenceId) -> Sequence[str]:
        run = Target(runner, pid, key)
        if phases:
            await run.status(phases, "is now {}, so it no longer matches the filter and was left alone")
        return await action(run)

    for begin in range(0, len(runs), _CALLS_AT_ONCE):
        batch = runs[begin : begin + _CALLS_AT_ONCE]
        for pid, answer in zip(batch, await asyncio.gather(*map(act, batch), return_exceptions=True), strict=True):
            if isinstance(answer, BaseException):
                yield Outcome(str(pid), error=str(answer) or repr(answer))
            else:
                yield Outcome(str(pid), answer)


async def retry(run: Target) -> Sequence[str]:
    """Resumes a held run with the current code. Unlike ``resume``, it ends no pause."""
    status = await run.status(OPEN_PHASES)
    # Only a key makes the journal record a retry, and so its operator.
    run = run._replace(key=run.key or token_hex(16))
    is_paused = shows_pause(status)
    is_exhausted = cause_of_hold(status.why) is HoldCause.EXHAUSTED and not is_paused
    try:
        await run.command(RunEntity.unpause if is_exhausted else RunEntity.resume)
    except IdempotencyKeyReused:
        # The first call with this key found the run in another state.
        await run.command(RunEntity.resume if is_exhausted else RunEntity.unpause)
    return ["The run stays paused. To continue it, use `resume`."] if is_paused else ()


async def pause(run: Target, *, reason: str) -> Sequence[str]:
    """Lets a run start no further attempt."""
    await run.command(RunEntity.pause, storable(reason))
    return ()


async def resume(run: Target) -> Sequence[str]:
    """Continues a paused or held run."""
    await run.command(RunEntity.unpause)
    return ()


async def cancel(run: Target) -> Sequence[str]:
    """Cancels a run, which compensates its steps."""
    status = await run.status(OPEN_PHASES)
    await run.command(RunEntity.cancel)
    if status.phase not in (Phase.HELD, Phase.PAUSED) or cause_of_hold(status.why) is HoldCause.EXHAUSTED:
        return ()
    once = "its code is fixed" if status.phase == Phase.HELD else "it is resumed"
    return [f"The run is {status.phase}, so it will be cancelled once {once}. To end it now, use `terminate`."]


async def terminate(run: Target, *, reason: str, descendants: bool) -> Sequence[str]:
    """Ends a run without running its code. The nodes end its ``descendants`` afterwards."""
    method = RunEntity.terminate_tree if descendants else RunEntity.terminate
    return [f"not compensated: {each}" for each in await run.command(method, storable(reason))]


async def close(run: Target, *, reason: str) -> Sequence[str]:
    """Closes a stuck run whose steps an operator has compensated."""
    await run.command(RunEntity.close, storable(reason))
    return ()


async def reindex(runner: RunHost, runs: Sequence[ListedRun]) -> int:
    """Indexes those of the runs whose attributes the index lacks, and returns their number."""

    async def repair(run: ListedRun) -> bool:
        pid = PersistenceId(run.workflow, run.id)
        if run.attributes or run.parent or run.fork_of:
            return False
        state = await stored_state(runner.region.services.store, RunEntity, str(pid))
        if state.indexed_attributes:
            await Target(runner, pid, None).command(RunEntity.reindex, run.step)
        return bool(state.indexed_attributes)

    return sum(await asyncio.gather(*map(repair, runs)))


async def fork(run: Target, *, id: str | None, step: str | None, force: bool) -> Sequence[str]:
    """Runs a run again under a new id."""
    return [f"{FORKED_AS}{await run.runner.ends.fork(run.pid, id=id, step=step, force=force, key=run.key)}"]


def is_forked_with(run: ListedRun, key: str | None) -> bool:
    """True if a fork with this idempotency key has made the run. A repeated bulk fork must leave it out."""
    return key is not None and bool(run.fork_of) and run.id == derived_id(PersistenceId.parse(run.fork_of), key)


async def rewind(run: Target, *, step: str, force: bool) -> Sequence[str]:
    """Takes a held run back to the point before a step."""
    # A second plan would differ from the first, so the run's entity would not recognize the repetition.
    if await run.is_repeated():
        return ["A rewind with this key was already sent, so this one changed nothing."]
    region = run.runner.region
    dropped = await rewinding.rewind(region, region.services.store, run.pid, step, force=force, key=run.key)
    return [f"dropped {each}" for each in dropped]


async def signal(run: Target, *, name: str, value: bytes, about: bytes) -> Sequence[str]:
    """Sends a value that ``encode_signal`` has made. ``about`` is the digest from the run's wait, or empty."""
    await run.command(RunEntity.signal, name, value, about)
    return ()
