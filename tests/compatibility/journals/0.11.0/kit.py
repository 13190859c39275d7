"""The journals, and the calls and helpers that write.py and read.py share.

PGHOST, PGUSER and PGDATABASE name the database of the journals on PostgreSQL.
"""

import asyncio
import hashlib
import os
import subprocess
import sys
import time
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

from app import Basket, Baskets, Card, Cards, Fees, Opened, Payment, Till, Tills, TooLittle, purchase, share

from actorkit import ActorSystem
from actorkit.projection import Projections, ProjectionSettings
from examples.capacity_service.analytics import PoolStates, SlotStates
from examples.capacity_service.changes import change_reservation
from examples.capacity_service.entity import Pool

PATIENCE_S = float(os.environ.get("PATIENCE_S", "45"))
SHARDS = 2
WRITTEN = datetime(2026, 12, 31, 8, 0, tzinfo=UTC)
ZONED = datetime(2027, 3, 27, 9, 0, tzinfo=ZoneInfo("Europe/Berlin"))
PARTITIONS = ("postgresql://?schema=home", "postgresql://?schema=second")
METERS = ("m0", "m1", "m2", "m3")
"""Each shard has some of them."""
TICKS = 4_100
"""With ``SHARDS``, enough records for a view checkpoint of the meter's shard."""
DEPOSITS = 300
"""A view stores its replay only if the history is too long for a shared read."""
PAYERS = ("p0", "p1", "p2", "p3")
"""The cards of the transaction whose promises are open. Each partition has some of them."""
PARCELS = ("slow", "quick")
"""They share a shard, so the sink's cursor passes the events of the first to reach those of the second."""
ORDERS = ("-cents", "title")
"""A cursor has the view's version in one form for numbers, and in another for texts."""
TABLES = (Cards, Tills, Fees, Baskets, PoolStates, SlotStates)
HOUR_S = 3600
ORDERS_AT_ONCE = 8
"""The first transactions of such a burst run alone, and the others in a convoy."""


class ShiftedClock:
    """Starts at a given datetime, so that the age of the data does not depend on today's date."""

    def __init__(self, now):
        self._by_us = int(now.timestamp()) * 10**6 - time.time_ns() // 1000

    def wall_us(self):
        return time.time_ns() // 1000 + self._by_us

    def lease_s(self):
        return time.monotonic()


def journal_of(store, directory):
    urls = {"sqlite": f"sqlite:///{directory}/journal.db", "postgresql": "postgresql://?schema=released"}
    return urls.get(store, PARTITIONS[0])


def system_of(store, directory, now, settings):
    journal = journal_of(store, directory)
    return ActorSystem(journal, name="node", shards=SHARDS, settings=settings, clock=ShiftedClock(now), operations="")


def database_of(store, directory):
    if store == "postgresql":
        return "postgresql://"
    return f"sqlite:///{directory}/{store}-tables.db"


def tables_of(system, store, directory, tables=TABLES):
    return Projections(system, database_of(store, directory), tables)


def sink_of(system, store, directory, sink):
    settings = ProjectionSettings(stop_timeout_s=0.1)
    return Projections(system, database_of(store, directory), [sink], settings=settings)


def actorkit(*arguments):
    """Run the command line, and return its output."""
    command = [sys.executable, "-m", "actorkit", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def token_digest(journal, *options):
    """Return a hash of the operator's token."""
    return hashlib.sha256(actorkit("journal", "token", journal, *options).encode()).hexdigest()


def accept_loss(name, store, directory):
    actorkit("projection", "accept-loss", name, "--database", database_of(store, directory))


async def becomes(read, expected):
    """Wait until the coroutine function ``read`` returns ``expected``."""
    end_s = time.monotonic() + PATIENCE_S
    while (found := await read()) != expected:
        assert time.monotonic() < end_s, f"expected {expected!r}, found {found!r}"
        await asyncio.sleep(0.02)


async def reaches(run, phase):
    async def read():
        return (await run.status()).phase

    await becomes(read, phase)


def keyed(method, key):
    return method.options(idempotency_key=key)


async def call_with_keys(system):
    """Make calls with idempotency keys. In read.py they are retries, which must get the same replies."""
    ann = system.get(Card, "ann")
    assert await keyed(ann.load, "converted")(5, "  Gift ") == 500
    assert await keyed(ann.load, "unchanged")(0) == 500
    await keyed(ann.extend, "zoned")(ZONED)
    try:
        await keyed(ann.load, "rejected")(-6)
    except TooLittle as rejection:
        reason = rejection.reason
    else:
        reason = "accepted"
    assert reason == "ann has only 500"

    closed = system.get(Card, "closed")
    assert await keyed(closed.load, "before the deletion")(7) == 700
    assert await keyed(closed.close, "deletion")() == 700

    till = system.get(Till, "main")
    assert await keyed(till.book, "converted")(3, " TEA ") == 300
    assert await keyed(till.settle, "union")(Payment(cents=50, payer="Who")) == 350
    opened = await keyed(till.open, "event")(Opened(ZONED))
    assert opened.at == ZONED
    assert opened.at.tzinfo == ZONED.tzinfo

    calls = ann.load(-1, " Gift"), system.get(Card, "bob").load(9), till.book(1, "Fee ")
    assert await system.atomically(*calls, idempotency_key="paid") == (400, 900, 450)

    giver = system.get(Card, "giver")
    assert await system.transact(share, "giver", "taker", idempotency_key="shared", anchor=giver) == 5

    await system.get(purchase, "p").start(4, Opened(ZONED))


async def book_with_keys(system):
    """Like ``call_with_keys``, for the capacity service. Return the replies."""
    hall = system.get(Pool, "hall")
    held = await keyed(hall.hold, "hold")(1, None, 20 * HOUR_S)
    booked = await keyed(hall.reserve, "reserve")(2, "booking")
    moving = await keyed(hall.hold, "hold to move")(4, "moving", 20 * HOUR_S)
    moved = await change_reservation(system, "hall", "booking", to_pool_id="annex", key="a", deadline_s=PATIENCE_S)
    moved_hold = await change_reservation(system, "hall", "moving", to_pool_id="annex", key="b", deadline_s=PATIENCE_S)
    assert moved_hold.answer.expires_at == moving.expires_at
    answers = {"held": held, "booked": booked, "moved": moved.answer, "moved hold": moved_hold.answer}
    replies = {name: [each.reservation_id, each.quantity, each.remaining] for name, each in answers.items()}
    replies["expires_at"] = held.expires_at
    return replies


def collect(system):
    """Return the transaction whose promises are open."""
    calls = [system.get(Card, id).load(-1) for id in PAYERS]
    return system.atomically(*calls, system.get(Card, "fund").load(4), idempotency_key="open")


async def sell_in_convoy(system):
    """Like ``call_with_keys``, for a burst whose last two orders are rejected. Return the replies."""

    async def order(number):
        calls = system.get(Card, "fan").load(-1), system.get(Till, "stall").book(1, "Sold")
        try:
            return list(await system.atomically(*calls, idempotency_key=f"sale {number}"))
        except TooLittle as rejection:
            return rejection.reason

    return await asyncio.gather(*map(order, range(ORDERS_AT_ONCE)))


def admit(system, number):
    """Return a transaction of the convoy whose promises are open."""
    calls = (
        system.get(Card, "crowd").load(-2),
        system.get(Card, "venue").load(1),
        system.get(Till, "gate").book(1, "Admitted"),
        system.get(Till, "tax").book(1, "Admitted"),
    )
    return system.atomically(*calls, idempotency_key=f"admission {number}")


async def extend_with_keys(system):
    """Like ``book_with_keys``, for a hold that gets another end. Return its first end and its second."""
    held = await keyed(system.get(Pool, "stage").hold, "hold")(1, "extended", HOUR_S)
    changed = await change_reservation(system, "stage", "extended", hold_s=20 * HOUR_S, key="c", deadline_s=PATIENCE_S)
    return [held.expires_at, changed.answer.expires_at]


async def book_stay_with_key(system):
    """Like ``call_with_keys``, for a reservation of slots."""
    stay = await keyed(system.get(Pool, "hotel").reserve, "stay")(1, "stay", ("mon", "tue"))
    assert stay.slots == ("mon", "tue")
    assert stay.remaining == 99


async def weigh_with_key(system):
    """Like ``call_with_keys``, for a transaction that only reads one of its entities."""
    calls = system.get(Basket, "open").units(), system.get(Basket, "scale").add(1)
    assert await system.atomically(*calls, idempotency_key="weighed") == (16, 1)
