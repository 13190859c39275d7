"""Limits that change at run time, on virtual time."""

import asyncio
from collections import Counter
from math import inf

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit import Event, PersistentActor, Rejected, Rule, Run, State, applies, command, context, step, workflow
from actorkit.errors import ConfigurationError
from actorkit.limits import entity as limit_entity
from actorkit.limits.listing import read_limit
from actorkit.limits.overrides import Override, rule_in_force, with_override
from actorkit.testing import ActorSystems, killed_everywhere, to
from tests.limits.jobs import finish, lim_job, start
from tests.limits.kit import NAME, counts, declare, fresh_usage, gpu, lim_use, usage  # noqa: F401
from tests.workflow.kit import restarted


async def overridden(system):
    return {each.scope: each for each in (await read_limit(system.store, NAME)).overridden}


def times():
    return [round(time - usage.times[0]) for time in usage.times]


async def test_raising_grants_at_once_and_lowering_takes_no_permit_away(actor_system):
    """https://github.com/enioka-Haute-Couture/jqm/issues/310: a new capacity needed a restart."""
    system = await actor_system()
    runs = [await start(system, f"r{n}", 10 + n) for n in range(4)]
    await gpu.override(system, at_once=3)
    assert await counts(system) == (3, 1)
    await gpu.reset(system)
    await finish(system, runs)
    assert times() == [0, 0, 0, 12]


@pytest.mark.parametrize("scope", [{}, {"each_key": True}, {"key": ""}])
async def test_a_higher_rate_does_not_wait_out_the_old_gap(actor_system, scope):
    """https://github.com/taskforcesh/bullmq/issues/2713"""
    declare(**{"each_key" if scope else "total": Rule(per_second=1 / 600)})
    system = await actor_system()
    runs = [await start(system, f"r{n}") for n in range(3)]
    await gpu.override(system, per_second=1 / 2, **scope)
    await finish(system, runs)
    assert times() == [0, 2, 4]


async def test_an_override_outlasts_a_release_and_changes_only_what_it_names(actor_system):
    """https://github.com/sidekiq/sidekiq/issues/4857: a changed limit reverted at a restart."""
    system = await actor_system()
    with context(operator="ann"):
        await gpu.override(system, at_once=2, reason="repair")
    declare(Rule(at_once=5, per_second=1))
    system = await restarted(actor_system, system)
    await finish(system, [await start(system, f"r{n}") for n in range(3)])
    assert times() == [0, 1, 10]
    total = (await overridden(system))["total"]
    assert (total.declared.at_once, total.in_force) == (5, Rule(at_once=2, per_second=1))
    assert [(each.by, each.reason, each.until) for each in total.overrides] == [("ann", "repair", None)]


@step
async def lim_call_provider(is_first: bool) -> bool:
    await asyncio.sleep(1)
    if is_first:
        await gpu.override(at_once=0, for_s=30, reason="429")
    return not is_first


@workflow
async def lim_backs_off(run: Run) -> None:
    for attempt in range(2):
        async with gpu(run):
            await lim_call_provider(attempt == 0)


@pytest.mark.thorough
async def test_a_hundred_reports_of_one_429_stop_the_limit_once(actor_system):
    """https://github.com/OptimalBits/bull/issues/2403: the job that sees the 429 should stop the queue."""
    system, time = await actor_system(), asyncio.get_running_loop().time
    await gpu.override(system, at_once=100)
    began, done = time(), asyncio.gather(*(system.get(lim_backs_off, f"r{n}")() for n in range(100)))
    await asyncio.sleep(29)
    assert await counts(system) == (0, 100)
    lasting, temporary = (await overridden(system))["total"].overrides
    assert temporary.by.startswith("lim_backs_off/r")
    await done
    assert time() - began == pytest.approx(32, abs=0.5)
    assert (await overridden(system))["total"].overrides == [lasting]


async def test_a_stop_and_a_slowdown_each_keep_their_end(actor_system):
    declare(Rule(at_once=10))
    system = await actor_system()
    await start(system, "first")
    await gpu.override(system, at_once=0, for_s=30)
    await gpu.override(system, per_second=0.1, for_s=55)
    await gpu.override(system, at_once=0, for_s=5)
    await gpu.override(system, at_once=0, for_s=-1)
    await finish(system, [await start(system, f"r{n}") for n in range(5)])
    assert (times(), await overridden(system)) == ([0, 30, 40, 50, 55, 55], {})


async def test_a_short_slowdown_does_not_refill_the_bucket(actor_system):
    declare(Rule(per_second=0.01, burst=3))
    system = await actor_system()
    runs = [await start(system, f"r{n}") for n in range(5)]
    await gpu.override(system, per_second=0.01, for_s=1)
    await finish(system, runs)
    assert times() == [0, 0, 0, 100, 200]


class Noted(Event):
    pass


class Quota(State):
    @applies(Noted)
    def note(self, _: Noted) -> None:
        pass


class Tenant(PersistentActor[Quota, Noted], name="lim-tenant"):
    @command
    def upgrade(self) -> None:
        self.send(gpu.override(self, at_once=7, key=self.entity_id))


@workflow
async def lim_steers(run: Run) -> None:
    await gpu.override(run, at_once=2)
    await gpu.override(run, at_once=0, each_key=True, for_s=5)
    async with gpu(run):
        await run.get(Tenant, "acme").upgrade()


async def shows_its_authors(system):
    await asyncio.sleep(10)
    authors = {scope: [one.by for one in each.overrides] for scope, each in (await overridden(system)).items()}
    assert authors == {"total": ["lim_steers/s"], "key acme": ["lim-tenant/acme"]}


async def test_a_workflow_and_an_entity_override(actor_system):
    system = await actor_system()
    with context(operator="ann"):
        await system.get(lim_steers, "s")()
    await shows_its_authors(system)


@pytest.mark.slow
def test_overrides_survive_a_crash_at_every_point():
    killed_everywhere(to(lim_steers, "s").start(), check=shows_its_authors)


async def test_a_repeated_call_with_its_key_does_nothing(actor_system):
    system = await actor_system()
    await gpu.override(system, at_once=2, idempotency_key="set")
    await gpu.reset(system, idempotency_key="reset")
    await gpu.override(system, at_once=3)
    await gpu.override(system, at_once=2, idempotency_key="set")
    await gpu.reset(system, idempotency_key="reset")
    assert (await overridden(system))["total"].in_force == Rule(at_once=3)


async def test_the_overridden_keys_are_bounded(actor_system, monkeypatch):
    monkeypatch.setattr(limit_entity, "_LASTING_MAX", 1)
    monkeypatch.setattr(limit_entity, "_SCOPES_MAX", 2)
    system = await actor_system()
    for at_once in 1, 2:
        await gpu.override(system, at_once=at_once, key="a")
    with pytest.raises(Rejected, match=NAME):
        await gpu.override(system, at_once=1, key="b")
    await gpu.override(system, at_once=1, key="b", for_s=600)
    await gpu.override(system, at_once=1, key="c", for_s=600)
    await gpu.override(system, at_once=0)
    assert list(await overridden(system)) == ["total", "key a", "key b"]


def test_a_rule_keeps_few_temporary_overrides_and_is_never_laxer_for_it():
    kept = ()
    for n in range(1, 30):
        kept = with_override(kept, Override(Rule(at_once=n), 0, n, "", ""))
    assert len(kept) == 8
    assert all(rule_in_force(Rule(), [each for each in kept if each.until_us >= n]).at_once <= n for n in range(1, 30))


@pytest.mark.parametrize(
    "wrong",
    [
        {"at_once": None},
        {"at_once": -1},
        {"burst": 2},
        {"key": "a", "each_key": True},
        {"each_key": Rule(at_once=1)},
        *({"for_s": each} for each in ("30", inf, float("nan"))),
    ],
)
def test_invalid_overrides_are_rejected(wrong):
    with pytest.raises(ConfigurationError):
        gpu.override(**{"at_once": 1, **wrong})


def test_only_a_step_needs_no_caller():
    with pytest.raises(RuntimeError, match=NAME):
        gpu.reset()


@workflow
async def lim_keeps(run: Run, key: str) -> None:
    async with gpu(run, key=key):
        await run.wait(bool)


SCOPES = {"total": {}, "each": {"each_key": True}, "a": {"key": "a"}, "b": {"key": "b"}}
KINDS = ["start"] * 3 + ["set", "lower", "lower", "finish", "reset", "lift", "deploy"]
OPERATIONS = st.lists(
    st.tuples(st.sampled_from(KINDS), st.sampled_from([*SCOPES]), st.integers(0, 4), st.integers(1, 6)),
    min_size=20,
    max_size=40,
)


async def compare(actor_system, operations):
    """No permit is granted beyond the rules, none is taken away, and no run waits although the rules have room."""
    declared, lasting, temporary, before = 2, {}, [], {}
    declare(Rule(at_once=declared), Rule(at_once=1))
    system = await actor_system()
    await system.get(lim_job, "first")(0)

    def most(scope):
        scopes = (scope,) if scope == "total" else (scope, "each")
        base = next((lasting[each] for each in scopes if each in lasting), declared if scope == "total" else 1)
        return min([base, *(count for each, count, _ in temporary if each in scopes)])

    async def check():
        await asyncio.sleep(20)
        status = await read_limit(system.store, NAME, limit=100)
        holders = {each.run: each.key for each in status.holders}
        held = Counter(holders.values(), total=len(holders))
        assert before.keys() <= holders.keys()
        assert all(held[each] <= most(each) for run in holders.keys() - before for each in ("total", holders[run]))
        assert all(held["total"] >= most("total") or held[each.key] >= most(each.key) for each in status.waiters)
        before.update(holders)

    for turn, (kind, scope, count, turns) in enumerate(operations):
        if kind == "start":
            await system.get(lim_keeps, str(turn)).start("abc"[count % 3])
        elif kind == "set":
            lasting[scope] = count
            await gpu.override(system, at_once=count, **SCOPES[scope])
        elif kind == "lower":
            temporary.append((scope, count, turn + turns))
            await gpu.override(system, at_once=count, for_s=40 * turns + 30, **SCOPES[scope])
        elif kind in ("reset", "lift"):
            temporary = [each for each in temporary if each[0] != scope]
            lasting.pop(scope if kind == "reset" else None, None)
            await gpu.reset(system, only_temporary=kind == "lift", **SCOPES[scope])
        elif kind == "deploy":
            declare(Rule(at_once=(declared := count)), Rule(at_once=1))
            system = await restarted(actor_system, system)
            await system.get(lim_keeps, str(turn)).start("a")
        elif before:
            await system.get(lim_keeps, before.popitem()[0].partition("/")[2]).terminate()
        await check()
        temporary = [each for each in temporary if each[2] > turn]
        await check()


@pytest.mark.thorough
@pytest.mark.parametrize("examples", [5, pytest.param(150, marks=pytest.mark.long)])
def test_overrides_match_a_model(examples, monkeypatch):
    monkeypatch.setattr(limit_entity, "_CHECKPOINT_EVENTS", 5)

    @settings(max_examples=examples, deadline=None)
    @given(OPERATIONS)
    def search(operations):
        systems = ActorSystems()
        systems.run(compare(systems, operations))

    search()
