"""The page's routes: what they answer, and to whom."""

from pathlib import Path
from unittest import mock

import aiohttp
import pytest

from examples.capacity_service.http import page
from examples.capacity_service.http.page_access import page_pass
from tests.capacity_service.service import serving, settings

pytestmark = pytest.mark.thorough


@pytest.fixture
async def session():
    async with aiohttp.ClientSession() as opened:
        yield opened


async def state_of(session, service, **query):
    async with session.get(f"{service.base}/page/state", params=query) as response:
        assert response.status == 200
        return await response.json()


def ids(state):
    return [row["pool"]["pool_id"] for row in state["pools"]]


async def test_the_state_is_one_page_of_pools_with_the_totals_of_all(service, session, monkeypatch):
    monkeypatch.setattr(page, "MAPPED_POOLS", 4)
    names = [f"p{number:02}" for number in range(12)]
    for name in [*names, "q"]:
        await service.pool(name, 5)
    await service.reserve("p11", 2)

    first = await state_of(session, service, prefix="p")
    assert ids(first) == names[:10]
    assert first["matching"] == 12
    assert first["owners"] == ["n1"] * 4
    assert first["totals"].items() >= {"pools": 13, "capacity": 65, "remaining": 63, "events": 14}.items()
    second = await state_of(session, service, prefix="p", cursor=first["next"])
    assert ids(second) == names[10:]
    assert second["next"] is None
    async with session.get(f"{service.base}/page/state?cursor=x") as response:
        assert response.status == 400


async def test_the_totals_follow_more_changes_than_are_read_at_once(service, session, monkeypatch):
    monkeypatch.setattr(page, "CHANGES_AT_ONCE", 2)
    monkeypatch.setattr(page, "SHARED_S", 0)
    for name in "abcde":
        await service.pool(name, 5)
    assert (await state_of(session, service))["latest"] == []
    for name in "edcbab":
        await service.reserve(name)
    await service.pool("c", 0)
    await service.pool("f", 7)

    state = await state_of(session, service)
    assert state["totals"].items() >= {"pools": 6, "capacity": 27, "remaining": 22, "events": 13}.items()
    assert [pool["pool_id"] for pool in state["latest"]] == list("fcbad")


async def test_viewers_share_the_totals(service, session, monkeypatch):
    monkeypatch.setattr(page, "SHARED_S", 3600)
    first = await state_of(session, service)
    await service.pool("p")
    second = await state_of(session, service)
    assert second["totals"] == first["totals"]
    assert ids(second) == ["p"]


@pytest.mark.verifies("P13")
async def test_the_files_need_no_token_and_the_state_does(tmp_path: Path, session):
    (tmp_path / "tokens").write_text("secret\n")
    async with serving(settings(tmp_path, http_tokens=tmp_path / "tokens")) as service:
        for path in page.FILES:
            async with session.get(service.base + path) as response:
                assert response.status == 200
                assert "default-src 'none'; script-src 'self';" in response.headers["Content-Security-Policy"]
        with_pass = {"Origin": "http://127.0.0.1:1", page_pass(service.node.system.node.incarnation): "1"}
        for headers in ({}, with_pass):
            assert (await service.get("/page/state", headers=headers)).status == 401


@pytest.mark.parametrize(
    ("origin", "host", "has_pass", "is_admitted"),
    [
        ("http://127.0.0.1:1", "127.0.0.1:2", True, True),
        ("http://127.0.0.1:1", "127.0.0.1:2", False, False),
        ("http://shop.example:1", "127.0.0.1:2", True, False),
        ("null", "127.0.0.1:2", True, False),
    ],
)
async def test_only_a_page_of_this_host_with_the_pass_may_call(service, session, origin, host, has_pass, is_admitted):
    [node] = (await state_of(session, service))["nodes"]
    name = node["pass"] if has_pass else page_pass("an earlier incarnation")
    preflight = {"Access-Control-Request-Headers": f"content-type,{name}"}
    for method, headers in (("OPTIONS", preflight), ("GET", {name: "1"})):
        headers |= {"Origin": origin, "Host": host}
        async with session.request(method, f"{service.base}/page/state", headers=headers) as response:
            assert response.ok == is_admitted
            assert response.headers.get("Access-Control-Allow-Origin") == (origin if is_admitted else None)


async def test_the_pass_does_not_admit_a_foreign_name_for_this_machine(service):
    name = page_pass(service.node.system.node.incarnation)
    headers = {"Origin": "http://shop.example:1", "Host": "shop.example:2", name: "1"}
    assert (await service.get("/page/state", headers=headers)).status == 403


async def test_only_a_viewer_on_this_machine_gets_the_full_path_of_the_command(tmp_path, session):
    async with serving(settings(tmp_path, program="/clone/.venv/bin/actorkit demo")) as service:
        assert (await state_of(session, service))["program"] == "/clone/.venv/bin/actorkit demo"
    request = mock.Mock(app={page.PROGRAM: "/clone/.venv/bin/actorkit demo"}, host="localhost:8080", remote="192.0.2.1")
    assert page._program(request) == "actorkit demo"
