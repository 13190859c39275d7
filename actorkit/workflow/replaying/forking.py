"""Plans a fork from the stored history of a run, and creates it with one command. Needs no workflow code.

A fork's history begins with a copy of the original's first outcomes. The module ``fork_points`` replays them.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from msgspec.structs import replace

from actorkit.call_context import capture
from actorkit.errors import Rejected, RunCancelled
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import Journal
from actorkit.sharding.region import Region
from actorkit.workflow.events import Began, Ended, Paused, RunHeld, Segment, Waits
from actorkit.workflow.model.attributes import FORK_OF, without_links
from actorkit.workflow.model.beginnings import Beginning
from actorkit.workflow.model.causes import trace_of_run
from actorkit.workflow.model.messages import ForkPlan
from actorkit.workflow.model.outcomes import GIVEN_MAX_BYTES, StepOutcome, decode_rejection, encode_outcomes
from actorkit.workflow.model.state import Phase
from actorkit.workflow.model.step_names import called, stored_label
from actorkit.workflow.replaying.replay import HistoryReader
from actorkit.workflow.replaying.rewinding import is_step, listed, place_of
from actorkit.workflow.storage.calls import run_call
from actorkit.workflow.storage.entity import RunEntity

_PREFIX_MAX_BYTES: Final = 160
_STARTS: Final = ("start", "start_with", "replace")


class _Original(HistoryReader):
    """Also notes how the history has ended, and at which step."""

    ended: Ended | None = None
    open_step = ""

    async def read(self) -> list[StepOutcome]:
        outcomes: list[StepOutcome] = []
        async for outcome in self.outcomes():
            outcomes.append(outcome)
            if stored_label(outcome) == self.open_step:
                self.open_step = ""
        return outcomes

    def _note(self, event: object) -> None:
        super()._note(event)
        if isinstance(event, Ended):
            self.ended = event
        elif isinstance(event, RunHeld):
            # Without an attempt, a hold names the last finished step.
            self.open_step = event.step if event.attempt else ""
        elif isinstance(event, Waits | Paused):
            self.open_step = event.step or self.open_step


async def fork(
    region: Region,
    journal: Journal,
    pid: PersistenceId,
    *,
    id: str | None,
    step: str | None,
    force: bool,
    key: str | None,
) -> PersistenceId:
    """Create a fork of the run ``pid`` unless that fork exists, and return its id. Raises ``Rejected``."""
    new = PersistenceId.checked(pid.type, derived_id(pid, key or region.services.new_id()) if id is None else id)
    # A repeated call succeeds even if the original has changed or is gone.
    if (await run_call(region, new, RunEntity.status)).fork_of != str(pid):
        call = run_call(region, new, RunEntity.fork, await _plan(region, journal, pid, step, force=force))
        call.trace = capture.trace()
        await call
    return new


def derived_id(pid: PersistenceId, key: str) -> str:
    """Return the id of the fork that an idempotency key makes of a run."""
    unique = blake2b(ascii((pid.id, key)).encode(), digest_size=8).hexdigest()
    return f"{pid.id.encode()[:_PREFIX_MAX_BYTES].decode(errors='ignore')}-fork-{unique}"


async def _plan(region: Region, journal: Journal, pid: PersistenceId, step: str | None, *, force: bool) -> ForkPlan:
    status = await run_call(region, pid, RunEntity.status)
    summary = await run_call(region, pid, RunEntity.summary)
    if not summary.began_at:
        raise Rejected(f"There is no run of this id: {pid} was never started, or retention has removed it.")
    if not summary.is_over and not force:
        raise Rejected(
            f"Run {pid} is still {status.phase}, so it could repeat or compensate the steps of its fork. Terminate it "
            "first, or use force."
        )
    original = _Original(journal, str(pid), replace(summary, version=summary.began_at) if step is None else summary)
    outcomes, began = await original.read(), original.began
    if status.phase == Phase.RUNNING:
        original.open_step = status.step
    attributes = without_links(began.attributes or {}) | {FORK_OF: str(pid)}
    context = trace_of_run(str(pid), began.cause).context
    plan = ForkPlan(Beginning(began.version, began.arguments, began.digest), began.sent_digest, attributes, context)
    if step is None or not (keep := _fork_point(pid, step, original, outcomes)):
        return plan
    # The plan must fit into one message between nodes.
    if len(copy := encode_outcomes(outcomes[:keep])) + len(began.arguments) > GIVEN_MAX_BYTES:
        raise Rejected(
            f"The arguments of run {pid} and its results before {step} exceed {GIVEN_MAX_BYTES:,} bytes. Fork from "
            "an earlier step or the start."
        )
    if (compensated := _compensated(original, outcomes, keep)) and not force:
        raise Rejected(
            f"Run {pid} may have compensated steps that its fork would take as done ({listed(compensated)}). Fork "
            "from an earlier step or the start, or use force."
        )
    await _check_children(region, pid, outcomes, keep)
    hands_over = original.ended is not None and original.ended.terminated and not compensated
    commit = original.committed_after
    return replace(
        plan,
        segments=_segments(pid.id, began, keep, hands_over=hands_over),
        outcomes=copy,
        rules=summary.rules,
        committed_after=commit if commit is not None and 0 <= commit <= keep else None,
    )


def _fork_point(pid: PersistenceId, step: str, original: _Original, outcomes: list[StepOutcome]) -> int:
    """Return the number of outcomes to copy."""
    unfinished = original.attempts.keys() - {each.key for each in outcomes}
    if step and step in {original.open_step, *unfinished, *(key.rpartition("#")[0] for key in unfinished)}:
        keep, name = len(outcomes), step
    else:
        keep = place_of(step, outcomes)
        name = outcomes[keep].name
        if outcomes[keep].compensates:
            raise Rejected(f"{step} is a compensation in run {pid}. Fork from one of the steps before it.")
    # To run a child again, the fork must start it again.
    starts = {f"{name.removesuffix(' ends')}.{start}" for start in _STARTS}
    keep = max((place for place, each in enumerate(outcomes[:keep]) if each.name in starts), default=keep)
    keep = _before_winding_up(original.ended, outcomes, keep)
    # The function requested the step before these outcomes, and must do so under the fork's id.
    while keep and outcomes[keep - 1].is_rewind:
        keep -= 1
    return keep


def _before_winding_up(ended: Ended | None, outcomes: list[StepOutcome], keep: int) -> int:
    """Lower ``keep`` to leave out the cancellation, the timeout or the compensation with which the run began to end."""
    keep = next((place for place, each in enumerate(outcomes[:keep]) if each.is_cancel or each.compensates), keep)
    if ended is None or ended.terminated or not ended.refusal:
        return keep
    # A cancellation and the timeout of a child end a run with the same class of error.
    has_other_cause = any(each.is_cancel or ended.refusal in each.reply for each in outcomes)
    if has_other_cause or not isinstance(decode_rejection(ended.refusal), RunCancelled):
        return keep
    timer = max((place for place, each in enumerate(outcomes) if each.is_time), default=keep)
    # A step that has succeeded since must not run again unasked, so such a timer stays.
    return keep if any(is_step(each) and not each.rejection for each in outcomes[timer:keep]) else min(keep, timer)


def _compensated(original: _Original, outcomes: list[StepOutcome], keep: int) -> list[str]:
    """Return the copied steps whose compensation may have run."""
    keys, ended = {each.compensates for each in outcomes}, original.ended
    if ended is not None and ended.refusal and all(each.took_us is None for each in outcomes):
        # Release 0.2.0 stored neither durations nor which steps are compensations.
        keys.update(each.key for each in outcomes if each.digest and not each.name.startswith("signal "))
    return [each.key for each in outcomes[:keep] if each.key in keys]


async def _check_children(region: Region, pid: PersistenceId, outcomes: list[StepOutcome], keep: int) -> None:
    """Raise ``Rejected`` if the fork would wait for a removed run without starting it again."""
    started = {each.name.rpartition(".")[0] for each in outcomes[:keep] if called(each)}
    for each in outcomes[keep:]:
        child, _, wait = each.name.rpartition(" ")
        is_shared = wait in ("ends", "relayed", "answers") and child in started
        if is_shared and not (await run_call(region, PersistenceId.parse(child), RunEntity.status)).phase:
            raise Rejected(
                f"A fork of {pid} would wait for run {child}, which retention has removed. Fork from the step that "
                "starts that run."
            )


def _segments(id: str, began: Began, keep: int, *, hands_over: bool) -> tuple[Segment, ...]:
    """Return the runs that produced the first ``keep`` outcomes. The original may be a fork itself."""
    segments = (
        *(began.segments or ()),
        Segment(id, began.seed, began.now_us, keep, hands_over, FORK_OF in (began.attributes or {})),
    )
    whole = [each for each in segments if each.until < keep]
    rest = segments[len(whole) :]
    return (*whole, replace(rest[0], until=keep, hands_over=all(each.hands_over for each in rest)))
