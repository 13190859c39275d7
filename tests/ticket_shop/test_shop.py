"""The ticket shop as its customers use it: over HTTP, while its processes are killed."""

import asyncio
import os
import re
import shutil
import sqlite3
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from random import Random

import httpx
import pytest

from actorkit import Rejected
from actorkit.testing import ActorSystems, given
from examples.ticket_shop import outside
from examples.ticket_shop.domain import APPROVAL_MAX_S, HALL, Basket, Freed, Held, Seat, Taken, purchase
from tests.support.waiting import until
from tests.ticket_shop.shops import PATIENCE_S, PROJECT, Shop, shop_here, shop_process

pytestmark = pytest.mark.thorough

CHROMIUM = shutil.which("chromium-headless-shell")


@pytest.fixture
async def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.chdir(tmp_path)
    async with shop_here() as shop:
        yield shop


def charges(directory: Path) -> list[str]:
    return outside.done(directory / outside.BANK)


def mails(directory: Path) -> list[str]:
    return outside.done(directory / outside.MAIL)


def test_a_hold_expires_unless_the_seat_has_been_taken_for_an_order() -> None:
    held = given(Seat, id="A1").when(lambda seat: seat.hold("ann")).emits(Held("ann"))
    held.reminds("expire", lambda seat: seat.let_go("ann"), after=timedelta(minutes=10))
    held.and_when(lambda seat: seat.hold("bob")).rejects("taken")
    held.and_when_due("expire").emits(Freed())
    held.and_when(lambda seat: seat.take("ann", "o-1")).emits(Taken("ann", "o-1")).forgets("expire")


async def test_seats_that_nobody_approves_are_free_after_three_days(actor_system: ActorSystems) -> None:
    system = await actor_system(Seat)
    order, seat = system.get(purchase, "o-1"), system.get(Seat, "A1")
    await order.start(Basket("ann", HALL[:5]), "visa")
    await asyncio.sleep(APPROVAL_MAX_S - 1)
    with pytest.raises(Rejected, match="taken"):
        await seat.hold("bob")
    await asyncio.sleep(2)
    assert (await order.status()).phase == "refused"
    await seat.hold("bob")


async def test_a_refused_payment_gives_all_seats_back(shop: Shop) -> None:
    await shop.order("o-1", "A1", "A2", "A3", card="declined")
    assert await shop.ended("o-1") == "refused: the card was declined"
    assert await shop.taken() == {}
    await shop.order("o-2", "A1", "A2", "A3", customer="bob")
    assert await shop.ended("o-2") == "done"


async def test_an_order_gets_all_its_seats_or_none(shop: Shop) -> None:
    await shop.order("o-1", "A2")
    assert await shop.ended("o-1") == "done"
    await shop.order("o-2", "A1", "A2", "A3")
    assert await shop.ended("o-2") == "refused: seat A2 is taken"
    assert await shop.taken() == {"A2": "o-1"}


@pytest.mark.slow
@pytest.mark.heavy
async def test_an_order_that_is_cancelled_while_it_pays_is_refunded(shop: Shop, tmp_path: Path) -> None:
    await shop.order("o-1", "A1", card="slow")
    await until(lambda: charges(tmp_path))
    assert await shop.cancel("o-1") == 200
    assert await shop.ended("o-1") == "refused: the run was cancelled"
    assert await shop.taken() == {}
    charged, refunded = charges(tmp_path)
    assert (charged, refunded.split()[0]) == ("charged 4000", "refunded")


async def test_a_large_order_goes_on_when_what_it_is_has_been_approved(shop: Shop, tmp_path: Path) -> None:
    await shop.order("o-1", *HALL[:5])
    shown = await shop.order_when("o-1", lambda order: order["to_approve"])
    assert await shop.approve("o-1", {"customer": "ann", "seats": HALL[:6]}) == 409
    assert charges(tmp_path) == []
    assert await shop.approve("o-1", shown["basket"]) == 200
    assert await shop.ended("o-1") == "done"
    assert await shop.cancel("o-1") == 409


@pytest.mark.skipif(CHROMIUM is None, reason="chromium-headless-shell is not on the PATH")
@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.timeout(300)
async def test_the_page_lists_orders_and_how_far_they_are(tmp_path: Path) -> None:
    async with shop_process(tmp_path) as shop:
        await shop.order("o-1", *HALL[:5])
        await shop.order_when("o-1", lambda order: order["to_approve"])
        assert CHROMIUM is not None
        options = ["--headless", "--disable-gpu", "--disable-background-networking", f"--user-data-dir={tmp_path}/user"]
        if os.geteuid() == 0:
            options.append("--no-sandbox")  # as root it does not start otherwise
        url = str(shop.client.base_url)
        browser = await asyncio.create_subprocess_exec(
            CHROMIUM, *options, "--virtual-time-budget=3000", "--dump-dom", url, stdout=PIPE, stderr=DEVNULL
        )
        page, _ = await browser.communicate()
    row = page.decode().split('<tbody id="orders">')[1]
    assert "<td>o-1</td><td>ann</td><td>A1, A2, A3, A4, A5</td><td>200.00</td><td>waiting</td>" in row
    assert "<button>Approve</button>" in row
    assert "<button>Cancel</button>" in row


@pytest.mark.timeout(300)
@pytest.mark.slow
@pytest.mark.heavy
async def test_killed_between_the_charge_and_the_tickets_an_order_ends_with_one_of_each(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / outside.MAIL, isolation_level=None)) as mail_service:
        mail_service.execute("BEGIN EXCLUSIVE")  # it is down, and no order comes further than that
        async with shop_process(tmp_path) as shop:
            await shop.order("o-1", "A1", "A2")
            await shop.order("o-2", "A3", card="slow")  # has not even heard that it was charged
            await until(lambda: len(charges(tmp_path)) == 2)
            await shop.kill()
    async with shop_process(tmp_path) as shop:
        assert [await shop.ended(id) for id in ("o-1", "o-2")] == ["done", "done"]
    assert sorted(charges(tmp_path)) == ["charged 4000", "charged 8000"]
    assert [mail.split(", paid by")[0] for mail in sorted(mails(tmp_path))] == ["to ann: A1, A2", "to ann: A3"]


@pytest.mark.timeout(300)
@pytest.mark.slow
@pytest.mark.heavy
async def test_no_seat_is_sold_twice_although_all_want_the_same_and_a_node_is_killed(tmp_path: Path) -> None:
    random = Random(14)
    wanted = {f"o-{number}": random.sample(HALL[:16], random.randint(1, 4)) for number in range(40)}

    async def buy(id: str, shops: list[Shop]) -> None:
        try:
            await shops[0].order(id, *wanted[id])
        except httpx.TransportError:
            await shops[1].order(id, *wanted[id])  # the same order: whether it was heard before does not matter

    async with shop_process(tmp_path) as first, shop_process(tmp_path) as second:
        async with asyncio.TaskGroup() as customers:
            for id in wanted:
                customers.create_task(buy(id, random.sample([first, second], 2)))
            await until(lambda: charges(tmp_path))
            await second.kill()
        sold = [id for id in wanted if await first.ended(id) == "done"]
        seats = [(seat, id) for id in sold for seat in wanted[id]]
        assert len(dict(seats)) == len(seats)
        async with asyncio.timeout(PATIENCE_S):
            while await first.taken() != dict(seats):  # what the other one had told nobody is read a moment later
                await asyncio.sleep(0.02)
    assert len(charges(tmp_path)) == len(mails(tmp_path)) == len(sold)


def test_the_tutorial_shows_the_code_as_it_is() -> None:
    tutorial = (PROJECT / "docs" / "tutorials" / "ticket-shop.md").read_text()
    code = "".join((PROJECT / "examples" / "ticket_shop" / name).read_text() for name in ("domain.py", "shop.py"))
    shown = re.findall(r"^```py\n(.*?)^```$", tutorial, re.MULTILINE | re.DOTALL)
    assert shown
    assert [block for block in shown if block not in code] == []
