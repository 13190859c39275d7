"""What must hold after every operation. The checks run in the order of this file."""

import asyncio
import json
import re
from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import cycle, groupby
from typing import Any

import msgspec
import pytest
import sqlalchemy as sa

from actorkit import ActorkitError, CallError, Rejected, Sealed, atomically
from actorkit._base.ids import shard_of
from actorkit._node.admin.entities import count_entities, find_entities, read_timeline
from actorkit._node.admin.messages import pending_calls, rejected_messages
from actorkit._node.admin.replaying import Replayer
from actorkit._node.admin.run_timeline import read_run
from actorkit._node.admin.runs import count_runs
from actorkit.errors import JournalUnavailable, Unavailable
from actorkit.journal.archive import Cleanup
from actorkit.journal.reading.browsing import last_sequence
from actorkit.journal.records import DELETED_TYPE
from actorkit.limits.listing import read_limit
from actorkit.persistence.settings import PersistenceSettings
from actorkit.projection import Projections, ProjectionStopped
from actorkit.projection.running.problems import WAITS
from actorkit.readmodel import at_least
from actorkit.schedules.listing import list_schedules
from actorkit.workers.listing import read_pool
from actorkit.workflow.storage.entity import RunEntity
from actorkit.workflow.storage.pause_list import paused_workflows
from actorkit.workflow.storage.stored_state import stored_state
from tests.support.waiting import until
from tests.system import application as app
from tests.system.databases import cli
from tests.system.deployment import SHARDS, Deployment
from tests.system.machine import PATIENCE_S, check, eventually
from tests.system.model import KEY_WINDOW_H, SCHEDULE, Model, Shopper

_WAITS_FOR = {
    "permit": "signal Permit",
    "approval": "signal Approval",
    "timer": "timer",
    "work": "request AddWork",
    "retry": "of order_spare at",
}
_STATE_TABLES = "loads", "last_loads"
SCALE_TABLES = *_STATE_TABLES, "weighings"
_DELETION_TABLES = "stream", "record", "origin", "link", "archived"
_REMOVED = "retention has removed events"
_UNPACKED_GAPS_MAX = 31
"""From 32 rows on, the archived gaps of a shard are packed into a bitmap."""


async def _opened(real: Deployment, address: Sealed[str] | None) -> str | None:
    return None if address is None else await real.vault.open(address)


# Background work comes to rest where the model does.


@eventually
async def nodes_are_ready(model: Model, real: Deployment) -> None:
    assert real.outside.failures == []
    assert [node.system.ready for node in real.nodes] == [None] * len(real.nodes)
    assert sum(len(node.system.region.served_shards) for node in real.nodes) == real.node.system.store.shards


@eventually
async def one_node_runs_the_cluster_task(model: Model, real: Deployment) -> None:
    assert real.task_fences == sorted(set(real.task_fences))
    assert len(real.task_nodes) == 1
    assert real.task_nodes[0] in [node.system for node in real.nodes]


@eventually
async def nodes_reach_every_partition(model: Model, real: Deployment) -> None:
    for node in real.nodes:
        if (router := node.system.store.router) is not None:
            assert [each.is_stalled for each in router.partitions.all] == [False] * model.partitions


@eventually
async def each_worker_serves_the_pool(model: Model, real: Deployment) -> None:
    if real.has_workers:
        pool = await read_pool(real.node.system.store, app.workshop.name)
        assert pool is not None
        await real.outwait_workers(pool)
        assert sorted(each.id.partition("#")[0] for each in pool.workers) == sorted(
            node.system.node.name for node in real.nodes
        )


@eventually
async def runs_are_where_they_should_be(model: Model, real: Deployment) -> None:
    listed = {f"{run.workflow}/{run.id}": run async for run in real.node.system.runs()}
    phases = {name: _phase_shown(model, name, run.phase) for name, run in listed.items()}
    assert phases == {name: run.phase for name, run in model.journal.runs.items()}
    for name, run in model.journal.runs.items():
        if not (run.is_paused or (run.workflow == app.REPAIR and model.journal.repairs_are_paused)):
            assert _WAITS_FOR.get(run.stage, "") in listed[name].why, name


def _phase_shown(model: Model, name: str, phase: str) -> str:
    """A parent or a queued job counts as running until it is passivated.

    A run of a paused workflow counts as waiting or held until something wakes it. So does a held run that is paused.
    No check can tell when the timer of a dropped retry delay has fired, so it may have come before or after the pause.
    """
    run = model.journal.runs.get(name)
    if run is not None and run.is_paused and run.dropped_due_h is not None and run.dropped_due_h <= model.now_h:
        phase = run.phase if phase == "paused" else phase
    if run is not None and run.workflow == app.REPAIR and model.journal.repairs_are_paused and not run.is_paused:
        phase = run.phase if phase == "paused" and run.is_open else phase
    return "waiting" if phase == "running" and run is not None and run.stage in ("child", "engraver") else phase


@eventually
async def permits_go_in_order(model: Model, real: Deployment) -> None:
    status = await read_limit(real.node.system.store, app.counter.name)
    holders, waiters = ([], []) if status is None else (status.holders, status.waiters)
    queue = [f"buy/{order}" for order in model.journal.queue]
    held = len(model.runs("buy", "approval", "held"))
    assert sorted(each.run for each in holders) == sorted(queue[:held])
    assert [each.run for each in waiters] == queue[held:]
    assert (status.overridden[0].in_force.at_once if status and status.overridden else 1) == model.permits


@eventually
async def open_requests_are_stored(model: Model, real: Deployment) -> None:
    for run in model.runs(app.REPAIR):
        state = await stored_state(real.node.system.store, RunEntity, run.name)
        assert len(state.requests) == len(run.requests), run.name


@eventually
async def steps_are_attempted_only_when_due(model: Model, real: Deployment) -> None:
    assert model.supplier_calls <= real.outside.supplier_calls <= model.supplier_calls + model.interrupted
    assert list(await paused_workflows(real.node.system.store)) == [app.REPAIR] * model.journal.repairs_are_paused


@eventually
async def the_pool_has_the_open_jobs_and_runs_one(model: Model, real: Deployment) -> None:
    if real.has_workers and (pool := await read_pool(real.node.system.store, app.workshop.name)):
        jobs, running = model.runs(app.ENGRAVING, "engraver"), list(real.outside.engraving)
        assert sorted(each.run for each in pool.running_steps + pool.queue) == sorted(job.name for job in jobs)
        assert [each.run for each in pool.running_steps] == [f"{app.ENGRAVING}/{gift}" for gift in running]
        assert len(running) == min(len(jobs), 1)
        for gift in running:
            assert (await real.node.run(app.ENGRAVING, gift).status()).progress == gift


@eventually
async def only_future_calls_are_pending(model: Model, real: Deployment) -> None:
    store, now = real.node.system.store, real.clock.now()
    for id, shopper in model.journal.shoppers.items():
        pending = [(call.kind, call.name) for call in await pending_calls(store, f"Shopper/{id}", limit=10)]
        assert pending == [("reminder", "bonus")] * (shopper.bonus is not None), id
    for id in model.used_lockers:
        names = [call.name for call in await pending_calls(store, f"Locker.state/{id}", limit=10)]
        assert names == ["arrival"] * (id in model.journal.arrivals), id
    for name in model.journal.runs:
        assert [call for call in await pending_calls(store, name, limit=10) if call.due <= now] == []
    assert [message async for message in rejected_messages(store)] == []
    schedules = [each.id async for each in list_schedules(store)]
    assert schedules == [SCHEDULE] * (model.journal.next_tick_h is not None)


@eventually
async def views_show_the_living(model: Model, real: Deployment) -> None:
    """This comes before any entity is read, because an activation would repair its entry."""
    for node in real.nodes:
        assert _view_of(node) == {id: shopper.cents for id, shopper in model.living().items()}
        assert node.system.view(app.Shopper.balance).incomplete is None


@eventually
async def views_show_the_cards(model: Model, real: Deployment) -> None:
    for node in real.nodes:
        entries = node.system.view(app.StampCard.shown).items()
        assert {id: entry.value for id, entry in entries.items()} == model.journal.cards


@eventually
async def each_kiosk_is_open_only_on_its_owner(model: Model, real: Deployment) -> None:
    """So every instance has been stopped whose shard has moved, or whose node has ended."""
    ids = [kiosk.entity_id for kiosk in app.OPEN_KIOSKS]
    assert len(ids) == len(set(ids))
    for kiosk in app.OPEN_KIOSKS:
        assert kiosk.system in [node.system for node in real.nodes]
        assert kiosk.system.region.shard_of(f"Kiosk/{kiosk.entity_id}").served_tenure is not None


@eventually
async def indexes_find_the_living(model: Model, real: Deployment) -> None:
    balances = sorted((id, shopper.cents) for id, shopper in model.living().items())
    for node in real.nodes:
        view = node.system.view(app.Shopper.listing)
        for digit in "0123456789":
            assert list(view.find(digits=digit).entries) == [id for id, cents in balances if digit in str(cents)]
        assert list(view.find(cents=at_least(1)).entries) == [id for id, cents in balances if cents >= 1]


@eventually
async def presence_shows_the_entries_of_running_nodes(model: Model, real: Deployment) -> None:
    systems = [node.system for node in real.nodes]
    expected = {shopper: value for (system, shopper), value in model.online.items() if system in systems}
    if model.van is not None and model.van[0] in systems:
        expected["van"] = model.van[1]
    for system in systems:
        view = system.view(app.whereabouts)
        assert {key: entry.value for key, entry in view.items().items()} == expected
        # The view is rightly incomplete while a member that is not running is still listed.
        if len(system.members) == len(systems):
            assert view.incomplete is None


@eventually
async def pages_list_the_living(model: Model, real: Deployment) -> None:
    """Each page comes from the next node."""
    richest = sorted(((shopper.cents, id) for id, shopper in model.living().items()), reverse=True)
    for conditions in ({}, {"digits": "0"}):
        queries = [node.system.view(app.Shopper.listing).select(**conditions) for node in real.nodes]
        expected = {id: cents for cents, id in richest if conditions.get("digits", "") in str(cents)}
        cursor = None
        for at, id in enumerate(expected):
            page = queries[at % len(queries)].page("-cents", limit=1, cursor=cursor)
            assert list(page.entries) == [id]
            cursor = page.next
        assert cursor is None
        for query in queries:
            assert query.count() == len(expected)
            assert query.sum("cents") == sum(expected.values())
            assert list((await anext(query.follow("-cents", limit=2))).entries) == list(expected)[:2]
            assert [change.id for change in query.changes(present=True).ready(len(expected) + 1)] == sorted(expected)


def _view_of(node: Any) -> dict[str, int]:
    return {id: entry.value for id, entry in node.system.view(app.Shopper.balance).items().items()}


# The application's own reads


@check
async def an_old_token_does_not_wait_for_lost_writes(model: Model, real: Deployment) -> None:
    for node in real.nodes:
        await node.system.view(app.Shopper.balance).caught_up(real.token, deadline_s=PATIENCE_S)


@check
async def entities_have_their_state(model: Model, real: Deployment) -> None:
    for id, shopper in model.journal.shoppers.items():
        cents, address = await real.node.shopper(id).account()
        assert (id, cents, await _opened(real, address)) == (id, shopper.cents, model.address(shopper.subject))


@check
async def cards_have_their_latest_state(model: Model, real: Deployment) -> None:
    for id in sorted(model.used_cards):
        assert await real.node.card(id).stamps() == model.journal.cards.get(id, 0), id


@check
async def lockers_have_every_saved_parcel(model: Model, real: Deployment) -> None:
    for id in sorted(model.used_lockers):
        assert await real.node.locker(id).parcels() == model.journal.lockers.get(id, []), id


@check
async def a_snapshot_has_every_balance(model: Model, real: Deployment) -> None:
    if shoppers := model.journal.shoppers:
        accounts = await atomically(*(real.node.shopper(id).account() for id in shoppers))
        assert [cents for cents, _ in accounts] == [shopper.cents for shopper in shoppers.values()]


@check
async def no_audit_has_a_finding(model: Model, real: Deployment) -> None:
    for node in real.nodes:
        assert node.system.read_model.audit.doubted == set()
        assert node.system.region.services.snapshot_audit.report() == ""


@check
async def runs_have_their_results_and_parts(model: Model, real: Deployment) -> None:
    for run in model.journal.runs.values():
        reference = real.node.run(run.workflow, run.id)
        if run.stage == "done":
            assert await reference.result() == run.result, run.name
        elif not run.is_open:
            with pytest.raises(Rejected):
                await reference.result()
        if run.workflow == "buy" and (run.parts or not run.is_open):
            parts: list[str] = []
            async for part in (reader := reference.parts()):
                parts[part.offset :] = [part.value]
                if run.is_open and len(parts) == len(run.parts):
                    await reader.aclose()
            assert parts == run.parts, run.name


@check
async def each_effect_happens_once(model: Model, real: Deployment) -> None:
    keys = real.outside.keys
    assert {what: len(each) for what, each in keys.items()} == dict(Counter(what for what, _ in model.effects))
    assert len(set().union(*keys.values())) == len(model.effects), "Different actions share a step key."


@check
async def only_a_crash_repeats_an_attempt(model: Model, real: Deployment) -> None:
    await steps_are_attempted_only_when_due(model, real)
    model.supplier_calls = real.outside.supplier_calls.copy()
    model.interrupted.clear()


@check
async def each_bill_is_written_once(model: Model, real: Deployment) -> None:
    async with real.books.connect() as db:
        assert sorted(await db.scalars(sa.text("SELECT repair FROM bills"))) == sorted(id for id, _ in model.bills)


@check
async def each_payout_has_its_own_row(model: Model, real: Deployment) -> None:
    async with real.books.connect() as db:
        assert sorted(map(tuple, await db.execute(sa.text("SELECT * FROM payouts")))) == sorted(model.payouts)
    for run in model.runs(app.PAYOUT, "held"):
        why = (await real.node.run(run.workflow, run.id).status()).why
        assert ("other arguments" in why) == (run.step == "transfer_out"), why


@check
async def seats_and_money_match(model: Model, real: Deployment) -> None:
    """The ledger judges the forks that actorkit has accepted. The model does not know who owns a compensation."""
    ledger = real.outside.ledger
    assert ledger.holds.keys() - model.lost_seats == model.journal.bookings.keys() - model.lost_seats
    for seat in model.journal.bookings.keys() - model.lost_seats:
        runs, holds, payments = model.journal.bookings[seat], ledger.holds[seat], ledger.payments[seat]
        assert holds in (0, 1), f"Seat {seat} was held or freed twice."
        assert 0 <= payments <= 1 + sum(run.pays_again for run in runs), f"Seat {seat} was paid or refunded twice."
        assert holds or not payments, f"Seat {seat} is paid, but free."
        if any(run.stage == "done" for run in runs):
            assert holds, f"Seat {seat} is sold, but free."
            assert payments, f"Seat {seat} is sold, but not paid."
        elif any(run.is_open for run in runs):
            assert holds, f"An open run relies on seat {seat}, which is free."
        elif not runs[-1].is_terminated:
            assert not holds, f"All runs of seat {seat} have failed, but it is still held."


@check
async def searches_find_exactly_the_matching_runs(model: Model, real: Deployment) -> None:
    async def found(**filters: Any) -> list[str]:
        return sorted([f"{run.workflow}/{run.id}" async for run in real.node.system.runs(**filters)])

    runs = dict(sorted(model.journal.runs.items()))
    async for listed in real.node.system.runs():
        run = runs[f"{listed.workflow}/{listed.id}"]
        assert (listed.attributes, listed.parent or "", listed.fork_of or "") == (
            run.attributes,
            run.parent,
            run.fork_of,
        )
    for run in model.runs(app.REPAIR):
        status = await real.node.run(run.workflow, run.id).status()
        assert (status.attributes, status.fork_of or "") == (run.attributes, run.fork_of), run.name
    for wanted in [{"draft": "yes"}, *(run.attributes for run in model.runs(app.REPAIR))]:
        matching = [name for name, run in runs.items() if wanted.items() <= run.attributes.items()]
        assert await found(attributes=wanted) == matching, wanted
    for link in ("parent", "fork_of"):
        for target in {getattr(run, link) for run in runs.values()} - {""}:
            assert await found(**{link: target}) == [name for name, run in runs.items() if getattr(run, link) == target]


# Projections


async def rebuild(model: Model, real: Deployment, name: str, *options: str) -> None:
    await cli("projection", "rebuild", name, *options, "--yes", "--database", real.reports.url)
    if name == "receipts":
        model.receipts_sent.clear()


@check
async def projections_stop_only_after_a_restore_or_a_removal(model: Model, real: Deployment) -> None:
    if real.has_projections:
        await catch_up(model, real, real.node.outputs)
        model.projections_may_stop = False


async def catch_up(model: Model, real: Deployment, names: Collection[str]) -> None:
    """Waits for some projections. The operator does what their stops ask for, if the model allows those stops."""
    for name in names:
        stop = await _stop_of(real, name)
        if stop and _REMOVED not in stop:
            await _rebuild_after_restore(model, real, name, stop)
            stop = await _stop_of(real, name)
        if stop:
            await _decide_loss(model, real, name, stop)
        model.current_tables.add(name)


async def _stop_of(real: Deployment, name: str) -> str:
    """Returns why a projection needs an operator. A table that follows the state never may."""
    try:
        await _caught_up(real, name)
    except ProjectionStopped as error:
        if name in _STATE_TABLES:
            raise
        return str(error)
    return ""


async def _versions(real: Deployment, name: str, stop: str) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Returns the version that a stop names, and the others with the shown one first."""
    number = int(re.findall(r"--version (\d+)", stop)[0])
    listed = (await cli("projection", "list", "--json", "--database", real.reports.url)).json()
    versions = {each["version"]: each for each in listed if each["name"] == name}
    stopped = versions.pop(number)
    return stopped, sorted(versions.values(), key=lambda each: not each["shown"])


async def _rebuild_after_restore(model: Model, real: Deployment, name: str, stop: str) -> None:
    """A version that has read beyond a restored backup stops. One that was not running stops when it next does."""
    if name == "receipts":
        assert model.projections_may_stop, stop
        await real.set_projections(running=False)
        await rebuild(model, real, name)
        await real.set_projections(running=True)
        return
    stopped, _ = await _versions(real, name, stop)
    assert model.projections_may_stop or (model.was_restored and not stopped["shown"]), stop
    await rebuild(model, real, name, f"--version={stopped['version']}")


async def _decide_loss(model: Model, real: Deployment, name: str, stop: str) -> None:
    """Carries rows over from any version that has them, and otherwise accepts the loss."""
    assert _REMOVED in stop
    assert model.may_lack_events(name), stop
    stopped, others = await _versions(real, name, stop)
    options = name, "--version", stopped["version"], "--database", real.reports.url
    for source in others:
        model.carried_tables.add(name)
        output = await cli("projection", "carry-over", *options, "--from", source["version"], may_fail=True)
        stop = await _stop_of(real, name)
        if not stop:
            return
        assert _REMOVED in stop
        assert name not in model.current_tables, f"The shown version has all rows: {output.text} {stop}"
    assert name not in model.current_tables, stop
    model.accept_loss(name)
    await cli("projection", "accept-loss", *options)
    await _caught_up(real, name)


@asynccontextmanager
async def reading_whole_tables(model: Model, real: Deployment) -> AsyncIterator[None]:
    """Reads the tables during a deploy or a rebuild, and until they have caught up. The block must change no entity."""
    if not real.has_projections:
        yield
        return
    await _caught_up(real, "points")
    async with reading(model, real, ["points", "balances", "picks", *SCALE_TABLES]):
        yield
        await catch_up(model, real, [name for name in real.node.outputs if name not in ("receipts", "statement")])


@asynccontextmanager
async def reading(model: Model, real: Deployment, names: Sequence[str]) -> AsyncIterator[None]:
    """Queries some tables on every node, and their SQL views, all the time."""
    shown = {name: table for name, table in real.node.outputs.items() if name in model.current_tables}
    is_over = False

    def must_answer(name: str) -> bool:
        """The shown version stands in while a node runs it, if it has all columns."""
        running = [node.outputs.get(name) for node in real.nodes if node.projections is not None]
        return name != "balances" and name in shown and shown[name] in running

    async def read(projections: Projections, name: str, table: Any) -> None:
        async with projections.engine.connect() as db:
            if name in shown:
                _rows_are_whole(model, name, (await db.execute(sa.select("*").select_from(sa.table(name)))).all())
            try:
                rows = await db.execute(sa.select(projections.table(table)))
            except Unavailable:
                if must_answer(name):
                    raise
            else:
                _rows_are_whole(model, name, rows.all())

    async def read_on_every_node(name: str) -> None:
        for node in list(real.nodes):
            async with node.reading:
                if node.projections is not None and name in node.outputs:
                    await read(node.projections, name, node.outputs[name])

    async def keep_reading() -> None:
        turns = cycle(names)
        while not is_over:
            await read_on_every_node(next(turns))
            await asyncio.sleep(0.005)

    async with asyncio.TaskGroup() as group:
        group.create_task(keep_reading())
        try:
            yield
        finally:
            is_over = True


def _rows_are_whole(model: Model, name: str, rows: Sequence[Any]) -> None:
    """The rows are a fold of all that the callers have done, by the code of any release."""
    weighings = model.journal.weighings
    total = sum(grams for _, grams in weighings)
    match name:
        case "points":
            deposited = _deposited(model).items()
            assert dict(rows) in [{id: release * cents for id, cents in deposited} for release in (1, 2, 3)]
        case "balances":
            assert {row.shopper: row.cents for row in rows} == {id: each.cents for id, each in model.living().items()}
        case "picks":
            picks = Counter({row.basket: row.picks for row in rows})
            # Each use of a basket is a pick and a deletion.
            uses = Counter({id: version // 2 for id, version in model.journal.basket_versions.items()})
            assert picks <= uses
            assert (uses - picks).keys() <= model.doubtful_baskets
        case "loads":
            assert [row.grams for row in rows] == [total] * bool(weighings)
        case "last_loads":
            assert sorted(row.grams for row in rows) == sorted({grams for _, grams in weighings[-2:]})
        case "weighings":
            certain = sum(grams for at_h, grams in weighings if at_h > model.lost_weighings_h)
            assert len(rows) <= bool(weighings)
            assert certain <= sum(row.grams for row in rows) <= total


def _deposited(model: Model) -> Counter[str]:
    cents: Counter[str] = Counter()
    for id, shopper in model.living().items():
        for event in shopper.life:
            if event.name == "Deposited":
                cents[id] += event.cents
    return cents


async def _caught_up(real: Deployment, name: str) -> None:
    for node in real.nodes:
        assert node.projections is not None
        projection = node.outputs[name]
        await node.projections.caught_up(projection)
        assert await _lasting_problem(node.projections, projection) == ""


async def _lasting_problem(projections, projection) -> str:
    """A node reports an outage until its next attempt, even if another node has done the work meanwhile."""

    problem = ""

    async def has_retried():
        nonlocal problem
        problem = await projections.problem(projection)
        return not problem.startswith(WAITS)

    await until(has_retried)
    return problem


@check
async def tables_have_the_rows_of_the_living(model: Model, real: Deployment) -> None:
    if (projections := real.node.projections) is None:
        return
    async with projections.engine.connect() as db:
        rows = (await db.execute(sa.select(projections.table(real.node.release.Balances)))).all()
        shown = (await db.execute(sa.text("SELECT * FROM balances"))).all()
    living = model.living()
    addresses = {row.shopper: msgspec.convert(row.address, Sealed[str] | None) for row in rows}  # stored as JSON
    found = {row.shopper: (row.cents, await _opened(real, addresses[row.shopper])) for row in rows}
    assert found == {id: (shopper.cents, model.address(shopper.subject)) for id, shopper in living.items()}
    assert sorted((row.shopper, row.cents, row._fields) for row in shown) == sorted(
        (row.shopper, row.cents, row._fields) for row in rows
    )
    if model.release >= 2:
        deposits = {id: sum(event.name == "Deposited" for event in shopper.life) for id, shopper in living.items()}
        assert {row.shopper: row.deposits for row in rows} == deposits


@check
async def a_table_has_the_children_of_the_living(model: Model, real: Deployment) -> None:
    if (projections := real.node.projections) is None:
        return
    async with projections.engine.connect() as db:
        rows = (await db.execute(sa.text("SELECT * FROM deposits"))).all()
    expected: dict[tuple[str, str], tuple[int, int]] = {}
    for id, shopper in model.living().items():
        for n, event in enumerate(shopper.life):
            if event.name == "Deposited":
                later = sum(each.name == "Withdrawn" for each in shopper.life[n:])
                cents, withdrawals = expected.get((id, event.note), (0, later))
                expected[id, event.note] = cents + event.cents, withdrawals
    assert {(row.shopper, row.note): (row.cents, row.withdrawals) for row in rows} == expected


@check
async def the_statement_shows_causes_first_and_transactions_whole(model: Model, real: Deployment) -> None:
    if real.node.projections is None or real.node.statement is None:
        return
    lines = await _statement(real)
    for id, shopper in model.journal.shoppers.items():
        versions = [n for n, event in enumerate(shopper.events, 1) if event.name in ("Deposited", "Withdrawn")]
        assert [line.version for line in lines if line.shopper == id] == versions, id
    by_version = {(line.shopper, line.version): line.number for line in lines}
    by_note = {(line.shopper, line.note): line.number for line in lines}
    for id, event in model.deposits():
        if event.sent_at is not None:
            assert by_version[event.sent_at] < by_note[id, event.note], event.note
    transactions = [id for id, _ in groupby(line.transaction for line in lines) if id]
    assert len(transactions) == len(set(transactions)), "Other events lie between those of a transaction."


async def _statement(real: Deployment) -> list[Any]:
    node = real.node
    assert node.projections is not None
    assert node.statement is not None
    async with node.projections.engine.connect() as db:
        return list(await db.execute(sa.select(node.statement.lines).order_by("number")))


@check
async def edited_tables_have_the_rows_of_the_present_code(model: Model, real: Deployment) -> None:
    if (projections := real.node.projections) is None:
        return
    async with projections.engine.connect() as db:
        points = {row.shopper: row.points for row in await db.execute(sa.text("SELECT * FROM points"))}
    assert points == {id: model.release * cents for id, cents in _deposited(model).items()}


@check
async def tables_outlast_retention(model: Model, real: Deployment) -> None:
    """Only a row that an operator has carried over may come from the code of another release."""
    node = real.node
    if node.projections is None:
        return
    for name in node.outputs.keys() & {"picks", *SCALE_TABLES}:
        async with node.projections.engine.connect() as db:
            rows = (await db.execute(sa.select(node.projections.table(node.outputs[name])))).all()
            assert sorted(await db.execute(sa.select("*").select_from(sa.table(name)))) == sorted(rows), name
        _rows_are_whole(model, name, rows)
        if name not in model.carried_tables:
            # The row of a deletion alone has the default.
            assert {row.release for row in rows} <= {0, model.release}, name
        if name == "loads" and rows:
            assert (rows[0].grams, rows[0].fees) == await scale(real).totals()


@check
async def no_table_has_a_deleted_entity(model: Model, real: Deployment) -> None:
    deleted = {id for id, shopper in model.journal.shoppers.items() if shopper.events and not shopper.life}
    if "weighings" in model.journal.expiring_h and not model.journal.weighings:
        deleted.add("scale")
    if real.has_projections and deleted:
        for table, rows in (await real.reports.rows()).items():
            assert not [row for row in rows if deleted.intersection(row[:1])], table


@check
async def each_receipt_is_sent_and_not_again(model: Model, real: Deployment) -> None:
    """A receipt may come twice while a node stops or starts. It must not come again once it was acknowledged."""
    if real.has_projections:
        unsent = [(id, event) for id, event in model.deposits() if event.serial not in model.receipts_sent]
        assert set(real.outside.receipts) == {(id, event.note) for id, event in unsent}
        model.receipts_sent.update(event.serial for _, event in unsent)
        real.outside.receipts.clear()


# The operator's tools


@eventually
async def the_console_lists_the_living(model: Model, real: Deployment) -> None:
    store = real.node.system.store
    found = [row.id for row in await find_entities(store, "Shopper", limit=100)]
    living = model.listed(found)
    assert found == living
    assert [row.id for row in await find_entities(store, "StampCard", limit=100)] == sorted(model.journal.cards)
    counts = {each.type: each.entities for each in await count_entities(store)}
    assert counts.pop("StampCard", 0) == len(model.journal.cards)
    assert counts.pop("ShopScale", 0) == bool(model.journal.weighings)
    assert counts.pop("Locker.state", 0) == len(model.journal.lockers)
    assert counts == (
        {"Shopper": len(living)} if living and any(each.events for each in model.journal.shoppers.values()) else {}
    )
    counted: Counter[tuple[str, str]] = Counter()
    for each in await count_runs(store):
        counted[each.workflow, each.phase] += each.runs
    assert counted == Counter([(run.workflow, run.phase) async for run in real.node.system.runs()])
    assert counted.total() == len(model.journal.runs)


@check
async def the_console_shows_every_event(model: Model, real: Deployment) -> None:
    store = real.node.system.store
    for id, shopper in model.journal.shoppers.items():
        version = await last_sequence(store, f"Shopper/{id}")
        entity_type = app.Shopper.entity_type
        timeline = await read_timeline(
            store, Replayer(store), f"Shopper/{id}", entity_type, version=version, events=999
        )
        assert [each.event.removeprefix("actorkit.") for each in timeline.events if each.event] == [
            event.name for event in shopper.events
        ]
        assert timeline.state.cents == shopper.cents


@check
async def the_console_shows_only_real_compensations(model: Model, real: Deployment) -> None:
    for run in model.runs("buy"):
        timeline = await read_run(real.node.system.store, run.name)
        assert timeline is not None, run.name
        compensations = [entry for entry in timeline.entries if entry.kind == "compensation" and entry.key]
        assert len(compensations) == 2 * (run.stage == "refused" and run.is_charged and not run.is_closed), run.name


@check
async def verify_finds_no_damage(model: Model, real: Deployment) -> None:
    assert "All are present" in (await cli("journal", "verify", real.journal.url)).stdout


@check
async def trace_shows_a_deposit_or_says_why_not(model: Model, real: Deployment) -> None:
    """Each step traces another deposit."""
    if deposits := model.deposits():
        _, event = deposits[model.requests % len(deposits)]
        run, accepted = event.through_run, [f"note='{event.note}'"]
        accepted += ["archiv"] * model.journal.has_archive + ["retention"] * (run is not None and run.is_removed)
        if event.through_card:
            accepted.append("retention")
        ids = [event.request]
        if run is not None and not run.is_removed:
            ids.append(run.name)
        for id in ids:
            text = (await cli("trace", id, "--journal", real.journal.url, may_fail=True)).text
            assert any(each in text.lower() for each in accepted), f"The trace of {id} lacks {event.note}: {text}"


@check
async def no_erased_value_is_readable(model: Model, real: Deployment) -> None:
    """No address is stored in plain text anywhere, and the sealed ones of the past open only with their keys."""
    if not model.subjects:
        return
    stored = [repr(await database.rows()) for database in (real.journal, real.reports)]
    assert not [each for each in (*stored, *real.segments()) if "Secret Street" in each]
    for id, shopper in model.journal.shoppers.items():
        for version, event in enumerate(shopper.events, 1):
            if event.subject:
                past = await real.node.system.state_at(app.Shopper, id, version=version)
                assert await _opened(real, past.state.address) == model.address(event.subject)


# Checks that single operations call


async def diff_finds_nothing(model: Model, real: Deployment, release: int) -> None:
    before, after = real.source_of(model.release), real.source_of(release)
    arguments = "--journal", real.journal.url, "--before", before, "--after", after, "--app", "shop", "--json"
    report = (await cli("diff", *arguments, "--ignore", "ShopScale.fees")).json()
    assert report["entities_compared"] >= len(model.living())
    assert report["runs_compared"] == sum(run.is_open for run in model.journal.runs.values())


async def journal_diff_exports_the_lost_events(model: Model, real: Deployment, replaced: dict[str, str]) -> None:
    assert model.backup is not None
    lost = [
        (f"Shopper/{id}", version)
        for id, shopper in model.journal.shoppers.items()
        for version in range(len(model.backup.shoppers.get(id, Shopper()).events) + 1, len(shopper.events) + 1)
    ]
    home = ["--home", real.journal.url] * (model.partitions > 1)
    outputs = [await cli("journal", "diff", old, new, *home) for new, old in replaced.items()]
    records = [json.loads(line) for output in outputs for line in output.stdout.splitlines()]
    exported = [(each["entity"], each["version"]) for each in records if each["event"]]
    assert sorted(each for each in exported if each[0].startswith("Shopper/")) == sorted(lost)


async def nothing_is_wrong_without_the_archive(model: Model, real: Deployment) -> None:
    """A read gives the right answer or an error, and an error only if it needs an archived event."""

    async def read(id: str, cents: int, *, may_fail: bool) -> None:
        with suppress(*[ActorkitError] * may_fail):
            account = real.node.shopper(id).account
            assert (await (account.options(deadline_s=0.2) if may_fail else account)())[0] == cents, id

    await asyncio.gather(
        *(
            read(id, shopper.cents, may_fail=any(event.may_be_archived for event in shopper.life))
            for id, shopper in model.journal.shoppers.items()
        )
    )
    if any(event.may_be_archived for shopper in model.journal.shoppers.values() for event in shopper.events):
        verified = await cli("journal", "verify", real.journal.url, may_fail=True)
        assert (verified.status, "archive" in verified.text) == (1, True), verified.text
    await trace_shows_a_deposit_or_says_why_not(model, real)
    for node in real.nodes:
        if node.system.ready is None:
            assert _view_of(node) == {id: shopper.cents for id, shopper in model.living().items()}


async def only_one_partition_is_missing(model: Model, real: Deployment, partition: int) -> None:
    """The shoppers of the others answer, and no tool passes a part of the journal off as the whole."""
    served = {id: each.cents for id, each in model.journal.shoppers.items() if partition_of(model, id) != partition}
    for id, shopper in model.journal.shoppers.items():
        account = real.node.shopper(id).account
        if id in served:
            assert (await account())[0] == shopper.cents, id
        else:
            with suppress(CallError):
                assert (await account.options(deadline_s=0.1)())[0] == shopper.cents, id
    if served:
        accounts = await atomically(*(real.node.shopper(id).account() for id in served))
        assert [cents for cents, _ in accounts] == list(served.values())
    await _views_show_all_or_refuse(model, real, partition)
    with pytest.raises(JournalUnavailable, match=f"Partition {partition}"):
        await count_entities(real.node.system.store)
    for command in ("partitions", "verify"):
        output = await cli("journal", command, real.journal.url, may_fail=True)
        assert output.status == 1, output.text
        assert partition == 0 or f"Partition {partition}" in output.text, output.text


async def _views_show_all_or_refuse(model: Model, real: Deployment, partition: int) -> None:
    living = {id: shopper.cents for id, shopper in model.living().items()}
    served = {id: cents for id, cents in living.items() if partition_of(model, id) != partition}
    for node in real.nodes:
        view = node.system.view(app.Shopper.balance)

        def shows_the_served(node: Any = node, view: Any = view) -> bool:
            shown = {id: entry.value for id, entry in view.partial().items().items()}
            return (partition == 0 or node.system.ready is None) and served.items() <= shown.items()

        await until(shows_the_served, within_s=PATIENCE_S)
        with suppress(JournalUnavailable):
            assert _view_of(node) == living


async def only_the_ordered_projection_waits(model: Model, real: Deployment, shopper: str, note: str) -> None:
    """Checks a deposit that was made during an outage. The missing partition may hold an earlier event."""
    if (projections := real.node.projections) is None:
        return
    await projections.reached(real.node.release.Balances, shopper, deadline_s=PATIENCE_S)
    if real.node.statement is not None:
        assert note not in [line.note for line in await _statement(real)]


def partition_of(model: Model, shopper: str) -> int:
    return shard_of(f"Shopper/{shopper}", SHARDS) % model.partitions


def scale(real: Deployment) -> Any:
    return real.node.system.get(real.node.release.ShopScale, "scale")


async def replayed_scale(model: Model, real: Deployment) -> Any:
    if not model.journal.weighings:
        return None
    return (await real.node.system.state_at(real.node.release.ShopScale, "scale", time_us=real.clock.wall_us())).state


@check
async def the_scale_keeps_its_state_and_a_day_of_events(model: Model, real: Deployment) -> None:
    """The running release applies to all events that are left."""
    if not model.journal.weighings:
        return
    records = await real.node.system.store.read_stream("ShopScale/scale", after=0, limit=10_000)
    deletions = [number for number, each in enumerate(records, 1) if each.type == DELETED_TYPE]
    records = records[max(deletions, default=0) :]
    left = [msgspec.msgpack.decode(each.payload)["grams"] for each in records if each.type == "Weighed"]
    removed = model.journal.weighings[: len(model.journal.weighings) - len(left)]
    assert left == [grams for _, grams in model.journal.weighings[len(removed) :]]
    assert all(at_h + KEY_WINDOW_H <= model.now_h for at_h, _ in removed)
    oldest = {"grams": 0, "fees": 0}
    if removed:
        oldest = msgspec.msgpack.decode(records[0].payload)
    assert oldest["grams"] == sum(grams for _, grams in removed)
    assert await scale(real).totals() == (oldest["grams"] + sum(left), oldest["fees"] + model.release * sum(left))


async def cards_keep_no_past(model: Model, real: Deployment) -> None:
    """After a sweep, only a key that has not expired may keep an earlier state."""
    for id, changed_h in model.journal.cards_changed_h.items():
        if changed_h + KEY_WINDOW_H <= model.now_h:
            assert len(await real.node.system.store.read_stream(f"StampCard/{id}", after=0, limit=100)) == 1, id


def removed_runs_leave_the_archive(model: Model, real: Deployment, cleanup: Cleanup) -> None:
    """Files from a history that a restore has lost may stay longer, if the archiver reports them."""
    assert cleanup.problems == []
    assert model.has_lost_segments or not cleanup.unlisted_files
    if not (model.has_lost_segments and cleanup.unlisted_files + cleanup.waiting_files):
        segments = "".join(real.segments())
        assert [name for name in model.gone_from_archive() if f"'{name}'" in segments] == []


async def no_snapshot_remains(real: Deployment, ids: list[str]) -> None:
    for stream, *_ in (await real.journal.rows())["snapshot"]:
        if isinstance(stream, bytes):
            stream = stream.decode()
        assert stream.partition("/")[2] not in ids


def no_table_grows(before: dict[str, int], after: dict[str, int], *, deleted_entities: int) -> None:
    """A table may gain a row for each shard, such as a segment with events that stay, but none for each life.

    The exception is the record of a deletion, which stays so that the versions of a reused id keep counting.
    """
    allowed = {**dict.fromkeys(_DELETION_TABLES, deleted_entities), "gap": SHARDS * _UNPACKED_GAPS_MAX}
    # One shopper takes part in all lives. Its snapshots come on top of each shard's checkpoint and note of removals.
    allowed["snapshot"] = PersistenceSettings().snapshots_keep + SHARDS
    # A shard's note of removals names the baskets' event, and the first and the last deletion that it covers.
    allowed["removal_fact"] = 3 * SHARDS
    grown = {table: rows - before.get(table, 0) for table, rows in after.items()}
    assert {table: rows for table, rows in grown.items() if rows > SHARDS + allowed.get(table, 0)} == {}
