"""Every route but the health checks and the sign-in page follows one rule, on a node and in ``actorkit console``."""

import re

import pytest
from structlog.testing import capture_logs

from actorkit._node.console.pages import ROUTES
from actorkit.operations import port
from tests.node.console.kit import process
from tests.operations.notes import PRIVATE, Note, ask, node

pytestmark = pytest.mark.thorough

OPEN = {"/health/live", "/health/ready", "/console/sign-in"}
PAGES = [(route.method, f"/console{route.path}") for route in ROUTES] + [("GET", "/console/no-such-page")]
STRANGERS = {
    "local": {"headers": {}},
    "forged X-Forwarded-For": {"headers": {"X-Forwarded-For": "127.0.0.1"}},
    "another name": {"headers": {"Host": "rebound.test:9180"}},
    "another site": {"headers": {"Origin": "http://other.test"}},
    "wrong token": {"headers": {"Authorization": f"Bearer {'0' * 64}"}},
}


@pytest.fixture
def routes(monkeypatch):
    """The method and a path of each route that the node named n1 registers."""
    found, listen_on = [*PAGES], port.listen_on

    async def listing(runner, address):
        values = {"node": "n1", "type": "port-note", "id": "a", "page": ""}
        found.extend(
            (route.method.replace("*", "PUT"), route.resource.canonical.format(**values))
            for route in runner.app.router.routes()
        )
        return await listen_on(runner, address)

    monkeypatch.setattr(port, "listen_on", listing)
    return found


async def admitted(address, routes, **request):
    """The paths that do not ask for the token."""
    paths = set()
    for method, path in routes:
        answer = await ask(address, f"{path}?id=port-note/a", method=method, **request)
        assert PRIVATE not in answer.text, path
        assert "Served by" not in answer.text or answer.status == 403, path
        if answer.status not in (401, 403) and not answer.headers.get("Location", "").startswith("/console/sign-in"):
            paths.add(path)
    # Signing out only deletes the visitor's own cookie.
    return paths - {"/console/sign-out"}


@pytest.mark.verifies("P13")
async def test_no_route_but_health_and_sign_in_answers_a_stranger(tmp_path, routes):
    async with node(tmp_path, name="n1") as it:
        await it.system.get(Note, "a").write(PRIVATE)
        assert {("POST", "/cluster/drain"), ("GET", "/metrics"), ("GET", "/entities/port-note/a")} <= {*routes}
        for name, stranger in STRANGERS.items():
            expected = OPEN | {"/metrics"}
            if name.startswith("another"):
                expected = OPEN
            assert await admitted(it.address, routes, **stranger) == expected, name
            with_token = {**stranger, "headers": {**stranger["headers"], **it.bearer}}
            for path in ("/entities/port-note/a", "/console/entity?id=port-note/a"):
                assert PRIVATE in (await ask(it.address, path, **with_token)).text, name


async def test_the_sign_in_page_has_its_style_and_the_redirect_to_it_is_not_cached(tmp_path):
    async with node(tmp_path) as it:
        assert (await ask(it.address, "/console/static/console.css")).status == 200
        assert (await ask(it.address, "/console")).headers["Cache-Control"] == "no-store"


async def test_an_unexpected_error_is_logged_and_not_shown(tmp_path, monkeypatch):
    async def fail(_):
        raise ValueError(PRIVATE)

    monkeypatch.setattr(port, "shards_of", fail)
    async with node(tmp_path) as it:
        with capture_logs() as lines:
            answer = await ask(it.address, "/cluster/shards", it.bearer)
    assert (answer.status, answer.json["type"], PRIVATE in answer.text) == (500, "/problems/internal-error", False)
    assert [line["path"] for line in lines if line["event"] == "operations.failed"] == ["/cluster/shards"]


@pytest.mark.slow
async def test_the_separate_console_follows_the_same_rule(tmp_path):
    async with node(tmp_path) as it:
        await it.system.get(Note, "a").write(PRIVATE)
    journal = f"sqlite:///{tmp_path}/notes.db"
    arguments = "console", "--journal", journal, "--listen", "127.0.0.1:0"
    async with process(tmp_path / "log", "-m", "_actorkit_main", *arguments) as console:
        address, page = re.sub("^http://", "", console.origin), "/console/entity?id=port-note/a"
        assert await admitted(address, PAGES) == {"/console/sign-in"}
        assert PRIVATE in (await ask(address, page, it.bearer)).text
        assert (await ask(address, "/")).headers["Location"] == "/console"


async def test_the_metrics_of_a_port_on_the_network_need_the_token_from_a_sidecar_too(tmp_path):
    async with node(tmp_path, operations="0.0.0.0:0") as it:
        address = it.address.replace("0.0.0.0", "127.0.0.1")
        assert (await ask(address, "/metrics")).status == 401
        assert (await ask(address, "/metrics", it.bearer)).status == 200
