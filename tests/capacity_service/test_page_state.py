"""The page's routes: what they answer, and to whom."""

from pathlib import Path
from unittest import mock

import aiohttp
import pytest

from examples.capacity_service.http import page, page_search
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

    first = await state_of(session, service, search="p")
    assert ids(first) == names[:10]
    assert first["matching"] == 12
    assert first["owners"] == ["n1"] * 4
    assert first["totals"].items() >= {"pools": 13, "capacity": 65, "remaining": 63, "events": 14}.items()
    second = await state_of(session, service, search="p", cursor=first["next"])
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
    request = mock.Mock(host="localhost:8080", remote="192.0.2.1")
    state = page.PageState(service.node.system, None, "/clone/.venv/bin/actorkit demo")
    assert state._replay(request, None) == {"program": "actorkit demo"}


async def test_the_state_names_the_role_and_only_the_strongest_gets_paths(tmp_path):
    file = tmp_path / "tokens"
    file.write_text("office\nshop sell\nsearch read\n")
    async with serving(settings(tmp_path, http_tokens=file)) as service:
        for token, role, shown in (
            ("office", "", file),
            ("shop", "sell", "tokens.txt"),
            ("search", "read", "tokens.txt"),
        ):
            async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"}) as session:
                state = await state_of(session, service)
            assert state["role"] == role
            assert state["tokens_file"] == str(shown)


async def test_a_search_finds_ids_regions_labels_and_dates(service, session):
    august = {"starts_at": "2030-08-01T15:00:00Z", "ends_at": "2030-08-05T11:00:00Z"}
    await service.pool("Seaside:double", region="Algarve", **august)
    await service.pool("city:double:2030-08-03", region="Zürich", labels={"view": "lake"})
    await service.pool("gpu", starts_at="2031-01-01T00:00:00Z")
    for search, expected in {
        "double": ["Seaside:double", "city:double:2030-08-03"],
        "seaside": ["Seaside:double"],
        "ZÜR": ["city:double:2030-08-03"],
        " double  algarve ": ["Seaside:double"],
        "view=lake": ["city:double:2030-08-03"],
        "2030-08-03": ["Seaside:double", "city:double:2030-08-03"],
        "2030-08-06": [],
        "2031": ["gpu"],
        "2031-01-01": ["gpu"],
        "gpu lake": [],
    }.items():
        state = await state_of(session, service, search=search)
        assert ids(state) == expected, search
        assert state["matching"] == len(expected)


async def test_a_slow_search_is_kept_and_shows_present_numbers(service, session, monkeypatch):
    monkeypatch.setattr(page_search, "KEPT_FACTOR", 1e12)
    for name in ("p1", "p2"):
        await service.pool(name, 5)
    await state_of(session, service, search="p")
    await service.reserve("p1")
    await service.pool("p2", closed=True)
    await service.pool("p3")
    state = await state_of(session, service, search="p")
    assert ids(state) == ["p1"]
    assert state["pools"][0]["pool"]["remaining"] == 4
