"""A sale from its start to its end: extensions, failed payments, the closing time and the list of buyers."""

import asyncio
import os
import sys
import time
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from hypothesis import given as generated
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from actorkit import Rejected
from actorkit.testing import SimulatedClusters
from actorkit.testing.checkers import read_contents
from examples.capacity_service import domain, listing
from examples.capacity_service.checks.invariants import check_holds_ended, pools_of
from examples.capacity_service.domain import PoolChange
from examples.capacity_service.entity import Pool, PoolSettings
from tests.capacity_service.service import serving, settings
from tests.docs.pages import PROJECT, blocks, save_files
from tests.support.waiting import until

PAST = "2020-05-01T19:00:00Z"
FUTURE = "2100-05-01T19:00:00Z"
A = {"reservation_id": "p~a"}


async def look_up(service, id="p~a"):
    return (await service.get(f"/rpc/reservations/{id}")).body


async def describe(service):
    return (await service.get("/rpc/pools/p")).body


def seconds_left(answer):
    return datetime.fromisoformat(answer["expires_at"]).timestamp() - time.time()


async def pages(service, query=""):
    """Return the parts on each page of the pool ``p``."""
    found = []
    page = {"truncated": True, "next": ""}
    while page["truncated"]:
        page = (await service.get(f"/rpc/pools/p/reservations?{query}&cursor={page['next']}")).body
        found.append("".join(each["reservation_id"].removeprefix("p~") for each in page["reservations"]))
    return found


# ---------------------------------------------------------------------------------------------------------- extensions


async def test_an_extension_keeps_the_last_units_and_a_repeat_extends_nothing(service):
    await service.pool(capacity=3)
    held = await service.reserve(quantity=3, reservation_id="a", hold_s=60)
    await service.release("p~a", quantity=1)
    await service.post("pools", {"pool_id": "p", "closed": True})
    extended = await service.post("change", A | {"hold_s": 2_592_000}, key="k")
    assert seconds_left(extended.body) == pytest.approx(2_592_000, abs=60)
    assert extended.body["version"] == 5
    assert (await service.post("change", A | {"hold_s": 2_592_000}, key="k")).body == extended.body
    assert (await service.post("change", A | {"hold_s": 5}, key="k")).status == 422
    assert (await service.reserve(quantity=3, reservation_id="a", hold_s=60)).body == held.body
    shown = await look_up(service)
    assert shown["expires_at"] == extended.body["expires_at"]
    assert shown["quantity"] == 3
    assert shown["held"] == 2


async def test_an_extension_with_another_quantity_or_pool_is_all_or_nothing(service):
    await service.pool(capacity=2)
    await service.pool("q", 1)
    held = await service.reserve(reservation_id="a", hold_s=60)
    for members in ({"quantity": 3}, {"quantity": 2, "pool_id": "q"}):
        assert (await service.post("change", A | members | {"hold_s": 900})).problem == "insufficient-capacity"
    assert (await look_up(service))["expires_at"] == held.body["expires_at"]
    assert (await service.post("change", A | {"quantity": 2, "hold_s": 900})).body["remaining"] == 0
    move = A | {"quantity": 1, "pool_id": "q", "hold_s": 9_000}
    moved = await service.post("change", move, key="k")
    assert seconds_left(await look_up(service, moved.body["reservation_id"])) == pytest.approx(9_000, abs=60)
    assert (await service.post("change", move, key="k")).body == moved.body
    assert (await service.post("change", move | {"hold_s": 1}, key="k")).status == 422
    assert (await service.post("change", A | {"hold_s": 1})).body["moved_to"] == moved.body["reservation_id"]


async def test_a_paid_order_is_neither_extended_nor_cancelled_by_a_late_failure_even_after_a_move(service):
    await service.pool()
    await service.pool("q")
    await service.reserve(reservation_id="plain")
    for part in ("a", "moving", "unpaid"):
        await service.reserve(reservation_id=part, hold_s=600)
    await service.post("confirm-all", {"confirmations": [A, {"reservation_id": "p~moving"}]})
    moved = (await service.post("change", {"reservation_id": "p~moving", "pool_id": "q"})).body
    assert "expires_at" not in moved
    ids = ["p~plain", "p~a", moved["reservation_id"]]
    assert [(await look_up(service, id)).get("confirmed") for id in ids] == [None, True, True]
    for id in ids:
        for members in ({}, {"pool_id": "p"}, {"pool_id": "q"}):
            extension = {"reservation_id": id, "hold_s": 60, **members}
            assert (await service.post("change", extension)).problem == "reservation-conflict"
        assert (await service.release(id, only_unconfirmed=True)).body["held"] == 1
    failures = [{"reservation_id": id, "only_unconfirmed": True} for id in [*ids, "p~unpaid"]]
    released = await service.post("release-all", {"releases": failures})
    assert [each["released"] for each in released.body["releases"]] == [0, 0, 0, 1]

    # A late "paid" does not bring a refunded order back.
    assert (await service.release("p~a", only_unconfirmed=False)).body["released"] == 1
    assert (await service.post("confirm", A)).problem == "reservation-released"


@pytest.mark.thorough
def test_of_an_extension_and_the_expiry_exactly_one_wins(sim_seed):
    clusters = SimulatedClusters(sim_seed)
    offsets_ms = range(-12, 12)

    async def race(offset_ms, system):
        pool = system.get(Pool, "p")
        await pool.hold(1, f"h{offset_ms}", 1)
        await asyncio.sleep(1 + offset_ms / 1000)
        try:
            await pool.resize(f"h{offset_ms}", None, 3)
        except Rejected as rejection:
            outcome = rejection.code
        else:
            outcome = "extended"
        await asyncio.sleep(2)
        return outcome, (await pool.reservation(f"h{offset_ms}")).status

    async def story():
        cluster = await clusters(Pool, nodes=1)
        [node] = cluster.world.nodes
        await cluster.on(node.name, lambda system: system.get(Pool, "p").change(PoolChange(capacity=1)))
        outcomes = set()
        for offset_ms in offsets_ms:
            outcomes.add(await cluster.on(node.name, lambda system, offset_ms=offset_ms: race(offset_ms, system)))
            await asyncio.sleep(2)
        return outcomes, await read_contents(cluster.world.stored)

    outcomes, contents = clusters.run(story())
    assert outcomes == {("extended", "unconfirmed"), ("reservation-expired", "expired")}
    pools, violations = pools_of(contents.streams["pool/p"])
    assert violations + check_holds_ended(pools, within_s=1) == []


@pytest.mark.thorough
async def test_a_shortened_hold_is_freed_at_its_new_end(service):
    await service.pool()
    await service.reserve(reservation_id="a", hold_s=600)
    await service.post("change", A | {"hold_s": 1})

    async def has_expired():
        return (await look_up(service))["status"] == "expired"

    await until(has_expired)
    assert (await service.post("change", A | {"hold_s": 600})).problem == "reservation-expired"


# ---------------------------------------------------------------------------------------------------- the closing time


async def test_a_passed_closing_time_ends_the_sale_until_the_pool_is_opened(service):
    await service.pool(starts_at="2020-05-01T18:00:00Z", ends_at=PAST, closes_at="2100-05-01T21:00:00.0000000+02:00")
    assert (await describe(service))["closes_at"] == FUTURE
    await service.reserve(quantity=2, reservation_id="a", hold_s=600)
    closed = await service.post("pools", {"pool_id": "p", "closes_at": PAST})
    assert closed.body["closed"] is True
    assert closed.body["version"] == 3
    assert (await service.post("availability", {}, token=closed.token)).body["pools"] == []
    assert (await service.reserve()).problem == "pool-closed"
    assert (await service.post("change", A | {"quantity": 3})).problem == "pool-closed"
    assert (await service.post("change", A | {"quantity": 1, "hold_s": 60})).status == 200
    assert (await service.post("confirm", A)).status == 200

    await service.post("pools", {"pool_id": "p", "closed": False})
    assert "closes_at" not in await describe(service)
    assert (await service.reserve()).status == 200
    await service.post("pools", {"pool_id": "p", "closed": True, "closes_at": FUTURE})
    await service.post("pools", {"pool_id": "p", "closed": False})
    assert (await describe(service))["closes_at"] == FUTURE
    assert (await service.pool("gala", closes_at=PAST)).body["closed"] is True


async def test_a_request_for_an_open_pool_does_not_drop_its_own_closing_time(service):
    passed = {"pool_id": "p", "capacity": 5, "closes_at": PAST, "closed": False}
    assert (await service.post("pools", passed)).problem == "invalid-request"
    assert (await service.reserve()).problem == "pool-not-found"
    await service.pool(closes_at=FUTURE)
    assert (await service.post("pools", passed)).problem == "invalid-request"
    assert (await describe(service))["closes_at"] == FUTURE

    # Saving the same body again after that time does not open the pool.
    await service.pool(closes_at=PAST)
    assert (await service.post("pools", passed)).problem == "invalid-request"
    assert (await service.reserve()).problem == "pool-closed"
    await service.pool(closed=False)
    assert (await service.reserve()).status == 200


async def test_removing_a_closing_time_that_is_not_set_hides_no_later_reservation(service):
    await service.pool(closes_at=None)
    assert (await service.pool(closes_at=None)).body["version"] == 1
    version = (await service.reserve(reservation_id="a")).body["version"]
    assert (await service.get("/rpc/pools/p/reservations")).body["reservations"] == [await look_up(service)]
    assert (await service.get(f"/rpc/pools/p?at_version={version}")).body["reserved"] == 1


@pytest.mark.thorough
def test_a_stored_opening_without_a_time_removes_it_and_its_reminder_can_be_replaced(sim_seed):
    """Release 0.8.0 stored such events, and left the reminder set."""
    clusters = SimulatedClusters(sim_seed)

    async def reopen(system):
        closed = {}
        for pool_id, open_after_s in [("passed", 3), ("kept", 0), ("cancelled", 0)]:
            pool = system.get(Pool, pool_id)
            await pool.change(PoolChange(capacity=1))
            closes_at = datetime.fromisoformat((await pool.hold(1, None, 2)).expires_at)
            await pool.adjust(PoolChange(closes_at=closes_at), closed=True)
            await asyncio.sleep(open_after_s)
            with (
                mock.patch.object(domain, "adjust", return_value=domain.PoolOpened()),
                mock.patch.object(Pool, "forget"),
            ):
                await pool.adjust(PoolChange(), closed=False)
            if pool_id == "cancelled":
                await pool.change(PoolChange(closes_at=closes_at))
                await pool.change(PoolChange(closes_at=None))
            await asyncio.sleep(3)
            closed[pool_id] = (await pool.describe()).closed is True
            await pool.adjust(PoolChange(), closed=False)
            await pool.reserve(1, "last")
            page = await listing.list_reservations(system, pool_id, status="held")
            assert [each.reservation_id for each in page.reservations] == [f"{pool_id}~last"]
        return closed

    async def story():
        cluster = await clusters(Pool, nodes=1)
        return await cluster.on(cluster.world.nodes[0].name, reopen)

    assert clusters.run(story()) == {"passed": False, "kept": True, "cancelled": False}


@pytest.mark.thorough
async def test_a_pool_closes_after_an_outage_unless_its_time_was_moved_or_removed(tmp_path):
    async with serving(settings(tmp_path)) as service:
        closes_at = datetime.now(UTC) + timedelta(seconds=2)
        for pool_id, later in [("p", closes_at.isoformat()), ("moved", FUTURE), ("removed", None)]:
            await service.pool(pool_id, closes_at=closes_at.isoformat())
            await service.post("pools", {"pool_id": pool_id, "closes_at": later, "closed": False})
    await until(lambda: datetime.now(UTC) > closes_at)
    async with serving(settings(tmp_path)) as service:

        async def has_left_availability():
            return await service.pool_ids() == ["moved", "removed"]

        await until(has_left_availability)
        assert (await service.reserve()).problem == "pool-closed"


@pytest.mark.thorough
def test_a_closing_time_that_is_moved_at_the_last_moment_does_not_close_the_pool(sim_seed):
    clusters = SimulatedClusters(sim_seed)

    async def race(system):
        outcomes = set()
        for offset_ms in range(-15, 15):
            pool = system.get(Pool, f"p{offset_ms}")
            await pool.change(PoolChange(capacity=1))
            closes_at = datetime.fromisoformat((await pool.hold(1, None, 1)).expires_at)
            await pool.change(PoolChange(closes_at=closes_at))
            await asyncio.sleep(1 + offset_ms / 1000)
            answer = await pool.change(PoolChange(closes_at=closes_at + timedelta(days=1)))
            await asyncio.sleep(1)
            outcomes.add((answer.closed is True, (await pool.describe()).closed is True))
        return outcomes

    async def story():
        cluster = await clusters(Pool, nodes=1)
        return await cluster.on(cluster.world.nodes[0].name, race)

    assert clusters.run(story()) == {(False, False), (True, True)}


def test_a_late_reminder_neither_sells_nor_lets_a_later_time_open_the_pool():
    now = datetime(2030, 1, 1, tzinfo=UTC)
    state = domain.PoolState(version=1, capacity=1, closes_at=now)
    with pytest.raises(domain.PoolIsClosed):
        domain.reserve(state, "a", 1, forget_before_us=0, reservations_max=9, now=now)
    later = now + timedelta(days=1)
    assert domain.adjust(state, PoolChange(closes_at=later), None, None, None, now) == domain.PoolClosed(
        closes_at=later
    )
    assert domain.adjust(state, PoolChange(), None, None, False, now) == domain.PoolChanged(closes_at=None)


# ------------------------------------------------------------------------------------------------------------ the list


async def test_the_buyers_of_a_cancelled_show_are_listed_in_pages_while_they_are_refunded(service):
    await service.pool()
    assert await pages(service) == [""]
    for part in "edcba":
        await service.reserve(reservation_id=part, hold_s=600)
    await service.post("confirm", A)
    await service.release("p~d")
    await service.post("pools", {"pool_id": "p", "closed": True})
    assert await pages(service, "limit=2") == ["ed", "cb", "a"]
    assert await pages(service, "limit=2.0&status=held") == ["ec", "ba"]
    assert await pages(service, "status=released") == ["d"]
    listed = (await service.get("/rpc/pools/p/reservations")).body["reservations"]
    assert listed == [await look_up(service, f"p~{part}") for part in "edcba"]

    first = (await service.get("/rpc/pools/p/reservations?status=held&limit=2")).body
    await service.post("release-all", {"releases": [{"reservation_id": id} for id in ("p~e", "p~c")]})
    second = (await service.get(f"/rpc/pools/p/reservations?status=held&cursor={first['next']}")).body
    assert [each["reservation_id"] for each in second["reservations"]] == ["p~b", "p~a"]

    assert (await service.get("/rpc/pools/typo/reservations")).problem == "pool-not-found"
    for query in ("limit=0", "limit=1001", "status=paid", "cursor=q~1", "cursor=p~99", "cursor=p~-1", "cursor=%00"):
        assert (await service.get(f"/rpc/pools/p/reservations?{query}")).problem == "invalid-request", query


@pytest.mark.thorough
@hypothesis_settings(max_examples=25, deadline=None, derandomize=True)
@generated(st.text("abcdef", max_size=30), st.integers(1, 4), st.integers(1, 9))
def test_the_pages_have_what_the_pool_remembers(toggled, limit, events_max):
    """Each letter is reserved or released in turn. A release is forgotten at once, so its id is used again."""
    clusters = SimulatedClusters(1)

    async def compare(system):
        pool = system.get(Pool, "p")
        await pool.change(PoolChange(capacity=99))
        held = []
        for number, part in enumerate(toggled):
            if part in held:
                await pool.release(part, None)
                held.remove(part)
                await asyncio.sleep(0.001)
                part = f"n{number}"
            await pool.reserve(1, part)
            held.append(part)
        page = await listing.list_reservations(system, "p", limit=limit)
        listed = list(page.reservations)
        while page.truncated:
            page = await listing.list_reservations(system, "p", limit=limit, cursor=page.next)
            assert len(page.reservations) <= limit
            listed += page.reservations
        assert [each.reservation_id for each in listed] == [f"p~{part}" for part in held]

    async def story():
        cluster = await clusters(Pool, nodes=1)
        await cluster.on(cluster.world.nodes[0].name, compare)

    with (
        mock.patch.object(Pool, "settings", PoolSettings(released_memory_s=0)),
        mock.patch.object(listing, "_EVENTS_MAX", events_max),
        mock.patch.object(listing, "_ASKED_AT_ONCE", 3),
    ):
        clusters.run(story())


@pytest.mark.thorough
async def test_a_rollback_in_a_large_pool_needs_no_recovery(service):
    await service.pool(capacity=9_999)
    await service.pool("q", 0)
    pool = service.node.system.get(Pool, "p")
    await asyncio.gather(*(pool.hold(1, f"h{number}", 600) for number in range(600)))
    await asyncio.gather(*(pool.resize(f"h{number}", None, 900) for number in range(600)))
    await pages(service)
    before = await look_up(service, "p~h0")
    with capture_logs() as logged:
        move = {"reservation_id": "p~h0", "pool_id": "q", "hold_s": 5}
        assert (await service.post("change", move)).problem == "insufficient-capacity"
        assert await look_up(service, "p~h0") == before
    assert [line for line in logged if line["event"].startswith("entity.")] == []


@pytest.mark.slow
async def test_the_sink_in_the_readme_reports_an_expiry(service, tmp_path):
    page = "../examples/capacity_service/README.md"
    save_files(page, tmp_path)
    [command] = [block for block in blocks(page, "sh") if "expiries:" in block]
    sink = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "_actorkit_main", *command.split()[1:]),
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(PROJECT)},
        stdout=asyncio.subprocess.PIPE,
    )
    reported = asyncio.create_task(sink.stdout.readuntil(b" has expired"))
    await service.pool(capacity=9_999)

    async def is_reported():
        # The sink gets only the expiries after its start.
        await service.reserve(hold_s=1)
        return reported.done()

    try:
        await until(is_reported, within_s=60)
        assert b"p~~" in reported.result()
    finally:
        reported.cancel()
        if sink.returncode is None:
            sink.kill()
        await sink.wait()
