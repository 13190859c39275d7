"""Limits against a reference model that searches all waiting runs for each grant."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import count
from math import inf
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit import (
    Event,
    PersistentActor,
    Rejected,
    Rule,
    Run,
    State,
    applies,
    command,
    field,
    in_workflow,
    query,
    workflow,
)
from actorkit.limits import entity as limit_entity
from actorkit.limits.listing import read_limit
from actorkit.testing import ActorSystems, SimulatedClusters
from tests.limits.kit import NAME, declare, faults, fresh_usage, gpu, lim_use, usage  # noqa: F401
from tests.support.tiers import slow_after
from tests.workflow.kit import restarted

pytestmark = pytest.mark.thorough


@dataclass
class Request:
    run: str
    key: str
    priority: int
    arrival: int
    is_held: bool = False
    ends_at: float = inf
    """The time at which its permit expires, or is taken back after that."""
    has_expired: bool = False


class Bucket:
    def __init__(self, rule):
        self.rule, self.tokens, self.at = rule, rule.burst, 0.0

    def ready_at(self):
        return -inf if self.rule.per_second is None else self.at + (1 - self.tokens) / self.rule.per_second

    def take(self, now):
        if self.rule.per_second is not None:
            self.tokens = min(self.rule.burst, self.tokens + (now - self.at) * self.rule.per_second) - 1
            self.at = now


class Model:
    def __init__(self, total, each_key, hold_s, on_expiry):
        self.total, self.each_key, self.hold_s, self.on_expiry = total, each_key, hold_s, on_expiry
        self.expired = []
        self.holders, self.waiting, self.served, self.counter = [], [], {}, count()
        self.buckets = {None: Bucket(total), **{key: Bucket(each_key) for key in "abc"}}
        self.now = 0.0

    def allowed_at(self, request):
        for rule, holders in ((self.total, self.holders), (self.each_key, self.of_key(request.key))):
            if rule.at_once is not None and len(holders) >= rule.at_once:
                return inf
        return max(self.now, self.buckets[None].ready_at(), self.buckets[request.key].ready_at())

    def of_key(self, key):
        return [each for each in self.holders if each.key == key]

    def advance(self, until):
        while True:
            request = min(self.holders, key=lambda each: each.ends_at, default=None)
            expires_at = max(self.now, request.ends_at) if request else inf
            if min(map(self.allowed_at, self.waiting), default=inf) <= min(expires_at, until):
                self.grant()
            elif expires_at <= until:
                self.now = expires_at
                self.expire(request)
            else:
                self.now = until
                return

    def expire(self, request):
        if not request.has_expired:
            self.expired.append(request)
        if request.is_held and self.on_expiry == "cancel" and not request.has_expired:
            request.has_expired, request.ends_at = True, self.now + min(self.hold_s, 30)
        else:
            self.holders.remove(request)

    def grant(self):
        at = self.now = min(map(self.allowed_at, self.waiting))
        request = min(
            (each for each in self.waiting if self.allowed_at(each) <= at + 1e-5),
            key=lambda each: (-each.priority, max(each.arrival, self.served.get(each.key, 0)), each.arrival),
        )
        self.waiting.remove(request)
        self.holders.append(request)
        request.ends_at = at + self.hold_s
        self.served[request.key] = next(self.counter)
        self.buckets[None].take(at)
        self.buckets[request.key].take(at)

    def add(self, run, key, priority):
        self.waiting.append(Request(run, key, priority, next(self.counter)))
        self.advance(self.now)

    def remove(self, request):
        (self.holders if request in self.holders else self.waiting).remove(request)
        self.advance(self.now)


inside = set()


@workflow
async def lim_modelled(run: Run, key: str, priority: int) -> None:
    async with gpu(run, key=key, priority=priority):
        inside.add(run.id)
        goes_again = await run.wait(bool)
        if run.id in usage.broken:
            raise KeyError(run.id)
        if goes_again:
            run.again(lim_modelled, key, priority)


def rules(gap_s):
    at_once = st.none() | st.integers(1, 3)
    rated = st.builds(Rule, at_once=at_once, per_second=st.just(1 / gap_s), burst=st.integers(1, 3))
    return st.builds(Rule, at_once=at_once) | rated


REQUESTS = st.tuples(st.sampled_from("abc"), st.sampled_from([0, 0, 0, 1, -1]))
KINDS = ["start"] * 5 + ["finish", "finish", "again", "cancel", "terminate", "replace", "wait", "restart", "break"]
EXPIRIES = st.just((inf, "cancel")) | st.tuples(
    st.sampled_from([7.314159, 41.271828]), st.sampled_from(["cancel", "continue"])
)
OPERATIONS = st.lists(st.tuples(st.sampled_from(KINDS), st.integers(0, 30), REQUESTS), min_size=15, max_size=40)


async def compare(actor_system, total, each_key, expiry, operations):
    hold_s, on_expiry = expiry
    declare(total, each_key, hold_at_most=None if hold_s == inf else timedelta(seconds=hold_s), on_expiry=on_expiry)
    inside.clear()
    usage.broken.clear()
    system, model, time = await actor_system(), Model(total, each_key, *expiry), asyncio.get_running_loop().time
    for number, (kind, pick, request) in enumerate(operations):
        candidates = model.holders if kind in ("finish", "again", "break") else model.holders + model.waiting
        candidates = [each for each in candidates if kind == "terminate" or not each.is_held]
        if kind == "start":
            await system.get(lim_modelled, str(number)).start(*request)
            model.add(str(number), *request)
        elif kind == "wait":
            await asyncio.sleep(pick)
        elif kind == "restart":
            system = await restarted(actor_system, system, down_s=pick)
            model.now = time()
            # A permit that has expired meanwhile is taken back 30 s from now, which must not be an operation's time.
            await asyncio.sleep(0.271828)
        elif candidates and kind == "break":
            chosen = candidates[pick % len(candidates)]
            chosen.is_held = True
            usage.broken.add(chosen.run)
            await system.get(lim_modelled, chosen.run).signal(False)
        elif candidates:
            chosen = candidates[pick % len(candidates)]
            run = system.get(lim_modelled, chosen.run)
            inside.discard(chosen.run)
            model.remove(chosen)
            if kind == "replace":
                await run.replace(*request)
                model.add(chosen.run, *request)
            elif kind == "again":
                await run.signal(True)
                model.add(chosen.run, chosen.key, chosen.priority)
            else:
                await (run.signal(False) if kind == "finish" else getattr(run, kind)())
        await asyncio.sleep(2)
        model.advance(time())
        status = await read_limit(system.store, NAME, limit=100)
        for listed, expected in (
            (status and status.holders, model.holders),
            (status and status.waiters, model.waiting),
        ):
            assert {each.run.partition("/")[2] for each in listed or ()} == {each.run for each in expected}
        # A replay enters the block of a run again, so `inside` may have more.
        assert inside >= {each.run for each in model.holders}
        assert (status.expired if status else 0) == len(model.expired)
    for each in model.expired:
        if not each.is_held:
            phase = (await system.get(lim_modelled, each.run).status()).phase
            assert phase == ("refused" if on_expiry == "cancel" else "waiting")


def check_model(total, each_key, expiry, operations):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limit_entity, "_CHECKPOINT_EVENTS", 5)
        systems = ActorSystems()
        systems.run(compare(systems, total, each_key, expiry, operations))


@pytest.mark.verifies("P20")
@pytest.mark.parametrize("examples", [6, pytest.param(500, marks=pytest.mark.long)])
def test_grants_are_those_of_the_model(examples):
    # The odd gaps keep grants from falling on the times of operations.
    test = given(rules(10.123457), rules(23.571913), EXPIRIES, OPERATIONS)(check_model)
    settings(max_examples=examples, deadline=None)(test)()


def test_a_held_runs_permit_that_expires_during_a_restart_is_taken_back():
    start = ("start", 0, ("a", 0))
    operations = [*[start] * 7, ("break", 0, ("a", 0)), ("restart", 26, ("a", 0)), *[start] * 9, ("wait", 8, ("a", 0))]
    check_model(Rule(), Rule(), (41.271828, "cancel"), operations)


class LimMoved(Event):
    run: str
    key: str | None


class LimExcused(Event):
    run: str


class LimMeterState(State):
    inside: dict[str, str] = field(default_factory=dict[str, str])
    excused: list[str] = field(default_factory=list[str])
    peak: int = 0
    peak_of_key: int = 0

    @applies(LimMoved)
    def move(self, event: LimMoved) -> None:
        self.inside.pop(event.run, None)
        if event.key is not None and event.run not in self.excused:
            self.inside[event.run] = event.key
            self.peak = max(self.peak, len(self.inside))
            self.peak_of_key = max(self.peak_of_key, list(self.inside.values()).count(event.key))

    @applies(LimExcused)
    def excuse(self, event: LimExcused) -> None:
        self.excused.append(event.run)
        self.inside.pop(event.run, None)


class LimMeter(PersistentActor[LimMeterState, LimMoved | LimExcused]):
    """Counts the runs that are inside the block. A run that is going to be terminated is excused first."""

    @command
    def move(self, run: str, key: str | None) -> None:
        self.emit(LimMoved(run, key))

    @command
    def excuse(self, run: str) -> None:
        self.emit(LimExcused(run))

    @query
    def peaks(self) -> tuple[int, int]:
        return self.state.peak, self.state.peak_of_key


@workflow
async def lim_metered(run: Run, key: str, seconds: float, patience_s: float, rounds: int) -> None:
    meter = run.get(LimMeter, "m")
    async with asyncio.timeout(patience_s), gpu(run, key=key):
        entering = asyncio.ensure_future(meter.move(run.id, key))
        try:
            await asyncio.shield(entering)
            await (lim_use(run.id, seconds) if seconds else asyncio.sleep(0))
            if rounds:
                run.again(lim_metered, key, seconds, patience_s, rounds - 1)
        finally:
            if in_workflow():  # not while the remains of a crashed node are collected
                await _despite_cancellation(entering)
                await _despite_cancellation(asyncio.ensure_future(meter.move(run.id, None)))


async def _despite_cancellation(task):
    while not task.done():
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            continue


async def under_faults(clusters, seed):
    random = Random(seed)
    declare(Rule(at_once=3, per_second=random.choice([None, 4])), Rule(at_once=2))
    cluster = await clusters(LimMeter, lim_metered.runs, nodes=3, plan=faults(seed))
    meter = cluster.get(LimMeter, "m")

    def arguments():
        return random.choice("aab"), random.choice([0, 0.3, 2]), random.choice([1, 3, 900, 900]), random.choice([0, 1])

    async def client(id, begin_s, given, how, after_s, replacement):
        run = cluster.get(lim_metered, id)
        await asyncio.sleep(begin_s)
        await cluster.surely(lambda: run.start(*given), within_s=600)
        await asyncio.sleep(after_s)
        if how == "terminate":
            await cluster.surely(lambda: meter.excuse(id), within_s=600)
        call = {"cancel": run.cancel, "terminate": run.terminate, "replace": lambda: run.replace(*replacement)}.get(how)
        for each in (call or run.status, run.result):
            try:
                await cluster.surely(each, within_s=600)
            except Rejected:
                continue

    hows = ["", "", "cancel", "terminate", "replace"]
    async with asyncio.timeout(300):
        await asyncio.gather(
            *(
                client(f"r{n}", random.uniform(0, 8), arguments(), random.choice(hows), random.random(), arguments())
                for n in range(16)
            )
        )
        await cluster.heal()
        # No permit has leaked if three runs can hold one each at the same time.
        declare(Rule(at_once=3))
        peak, peak_of_key = await cluster.surely(meter.peaks)
        assert 1 <= peak <= 3
        assert peak_of_key <= 2
        for id in "xyz":
            await cluster.surely(partial(cluster.get(lim_modelled, id).start, "a", 0))
        while not inside >= set("xyz"):
            await asyncio.sleep(1)


@pytest.mark.verifies("P20")
@pytest.mark.heavy_cases("1", "2")
@pytest.mark.parametrize("seed", slow_after(0, range(200), long_after=4))
def test_no_permit_leaks_or_doubles_under_generated_faults(seed, sim_seed):
    inside.clear()
    clusters = SimulatedClusters(1000 * sim_seed + seed)
    clusters.run(under_faults(clusters, clusters.seed))
