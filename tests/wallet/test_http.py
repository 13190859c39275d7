"""The wallet over HTTP, as its users see it."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path

import aiohttp
import pytest

from tests.wallet.nodes import Node, node

pytestmark = pytest.mark.thorough


@pytest.fixture
async def wallet(tmp_path: Path) -> AsyncIterator[Node]:
    async with node(f"sqlite:///{tmp_path}/wallet.db", "n1") as client:
        assert (await client.deposit("d-1", "ann", "100.00")).status == 200
        yield client


@pytest.mark.parametrize("way", ["tcc", "saga"])
async def test_the_same_transfer_asked_for_again_moves_money_once(wallet: Node, way: str) -> None:
    answers = await asyncio.gather(*(wallet.transfer("t-1", "ann", "bob", "30.10", way=way) for _ in range(5)))
    assert [(answer.status, answer.body["phase"]) for answer in answers] == [(200, "done")] * 5
    assert (await wallet.balance("ann"), await wallet.balance("bob")) == ("69.90", "30.10")

    other = await wallet.transfer("t-1", "ann", "bob", "30.11", way=way)
    assert (other.status, "other arguments" in other.body["detail"]) == (409, True)


@pytest.mark.parametrize("way", ["tcc", "saga"])
async def test_a_transfer_that_one_side_refuses_changes_nothing(wallet: Node, way: str) -> None:
    await wallet.deposit("d-2", "rich", "999999.99")
    poor = await wallet.transfer("t-1", "ann", "bob", "100.01", way=way)
    full = await wallet.transfer("t-2", "ann", "rich", "0.02", way=way)

    assert [(answer.status, answer.body["error"]) for answer in (poor, full)] == [
        (409, "not-enough-money"),
        (409, "wallet-full"),
    ]
    assert (await wallet.get("/wallets/ann")).body == {"wallet": "ann", "balance": "100.00", "free": "100.00"}
    table = (await wallet.get("/transfers?phase=refused")).body
    assert (table["phases"]["refused"], table["phases"]["done"]) == (2, 0)
    assert {row["transaction_id"]: row["why"] for row in table["transfers"]} == {
        "t-1": "ann does not have enough money",
        "t-2": "rich would exceed the maximum balance",
    }
    assert (await wallet.get("/transfers?phase=rejected")).status == 400


async def test_what_is_no_amount_is_refused_before_anything_is_done(wallet: Node) -> None:
    for amount in (30, 0.1, None, "", "-1", "0.00", "1.001", "1e3", "1,50", "1\n", "\u0661"):
        answer = await wallet.post("/transfers", transaction_id="t-1", payer="ann", payee="bob", amount=amount)
        assert (answer.status, "$.amount" in answer.body["detail"]) == (400, True), amount
    assert set((await wallet.get("/transfers")).body["phases"].values()) == {0}


async def test_nobody_pays_himself(wallet: Node) -> None:
    assert (await wallet.transfer("t-1", "ann", "ann", "1")).status == 400


async def test_a_wallet_shows_what_it_had_at_any_time(wallet: Node) -> None:
    before = datetime.now(UTC).isoformat().replace("+00:00", "Z")
    await wallet.transfer("t-1", "ann", "bob", "30")
    assert await wallet.balance("ann") == "70.00"
    assert await wallet.balance(f"ann?at={before}") == "100.00"
    assert await wallet.balance("ann?at=2000-01-01T00:00:00Z") == "0.00"


@pytest.mark.slow
async def test_the_audit_adds_up_at_every_moment_while_money_moves(wallet: Node) -> None:
    names = ("ann", "bob", "eve")
    for name in names:
        await wallet.deposit("d-2", name, "1000")

    async def move(worker: int) -> None:
        for number in range(15):
            payer, payee = names[number % 3], names[(number + 1 + worker % 2) % 3]
            way = ("tcc", "saga")[worker % 2]
            await wallet.transfer(f"t-{worker}-{number}", payer, payee, f"{number + 1}.01", way=way)

    moving = asyncio.gather(*map(move, range(20)))
    audits = []
    while not moving.done():
        audits.append(await wallet.get("/audit"))
    await moving

    assert {(audit.status, audit.body["deposited"], audit.body["missing"]) for audit in audits} == {
        (200, "3100.00", "0.00")
    }
    assert any(audit.body["in_transfers"] != "0.00" for audit in audits)
    assert (await wallet.get("/transfers")).body["phases"]["done"] == 300


async def test_a_page_of_another_site_moves_no_money(wallet: Node) -> None:
    asked = {"transaction_id": "t-1", "payer": "ann", "payee": "eve", "amount": "1"}
    headers = {"Origin": "https://evil.example"}
    async with aiohttp.request("POST", f"{wallet.base}/transfers", json=asked, headers=headers) as response:
        assert response.status == 403
    assert await wallet.balance("ann") == "100.00"


async def test_bodies_with_a_byte_order_mark_and_times_with_an_offset_are_read(wallet: Node) -> None:
    body = '{"transaction_id": "d-2", "wallet": "ann", "amount": "1.50"}'
    async with aiohttp.ClientSession(wallet.base) as session:
        async with session.post("/deposits", data=body.encode("utf-8-sig")) as answer:
            assert await answer.json() == {"wallet": "ann", "balance": "101.50"}
        for data in (body.replace("ann", "zoë").encode("latin-1"), body.encode("utf-16")):
            async with session.post("/deposits", data=data) as answer:
                assert (answer.status, (await answer.json())["detail"]) == (400, "the body is not UTF-8")
    assert (await wallet.get("/wallets/ann?at=2999-01-01T00:00:00+01:00")).body["balance"] == "101.50"
