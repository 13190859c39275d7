"""What ``actorkit node --api`` takes, and what it says of the rest."""

import asyncio

import click
import pytest
from aiohttp import web

from actorkit.cli import api_server
from actorkit.cli.api_server import ApiServer, maker_of
from actorkit.errors import ConfigurationError
from actorkit.http import current_system
from actorkit.http.hosting.host import HostOptions
from tests.http.hosting.applications import Item, api_of, served
from tests.support.lazy_imports import uninstall


async def bare_asgi(scope, receive, send):
    assert scope["type"] == "http"  # It has no lifespan, like Django.
    stock = await current_system().get(Item, "tea").add(int(scope["path"].rpartition("/")[2]))
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"%d" % stock})


def aiohttp_of(system):
    async def add(request):
        item = system.get(Item, request.match_info["id"])
        return web.json_response(await item.add(int(request.match_info["units"])))

    app = web.Application()
    app.router.add_post("/stock/add/{id}/{units}", add)
    return app


class WithoutSignature:
    __slots__ = ("__call__",)

    def __init__(self):
        self.__call__ = bare_asgi


class Middleware:
    async def __call__(self, *arguments):
        await bare_asgi(*arguments)


@pytest.mark.parametrize(
    "named",
    [
        aiohttp_of,
        pytest.param(bare_asgi, marks=pytest.mark.thorough),
        pytest.param(lambda system: bare_asgi, marks=pytest.mark.thorough),
        pytest.param(lambda: bare_asgi, marks=pytest.mark.thorough),
        pytest.param(WithoutSignature(), marks=pytest.mark.thorough),
        pytest.param(Middleware(), marks=pytest.mark.thorough),
    ],
)
async def test_a_node_serves_a_route_that_a_specification_fixes(system, named):
    async with served(maker_of(named, system)(), system) as node:
        async with node.http.post("/stock/add/tea/5") as response:
            assert await response.text() == "5"
        async with node.http.post("/stock/add/tea/-6") as response:
            assert response.status == 409


@pytest.mark.thorough
async def test_the_extra_serves_websockets(system):
    async def greet(scope, receive, send):
        assert (await receive())["type"] == "websocket.connect"
        await send({"type": "websocket.accept"})
        await send({"type": "websocket.send", "text": current_system().node.name})
        await receive()

    async with served(greet, system) as node, node.http.ws_connect("/") as websocket:
        assert await websocket.receive_str() == system.node.name


def test_only_a_plain_function_of_the_system_runs_outside_the_loop():
    async def load(system):
        return system

    async def make(maker):
        return maker()

    assert asyncio.run(make(maker_of(lambda actors=None: asyncio.run(load(actors)), "system"))) == "system"
    assert asyncio.run(make(maker_of(lambda: asyncio.get_running_loop().is_running(), "system")))
    assert asyncio.run(maker_of(load, "system")()) == "system"


def test_a_factory_gets_the_system_if_it_takes_a_positional_argument():
    assert maker_of(lambda config=None: config, "system")() == "system"
    assert maker_of(lambda *, debug=False: debug, "system")() is False


@pytest.mark.parametrize(
    ("named", "expected"),
    [
        (lambda system: None, "NoneType"),
        (lambda system: Middleware, "def api(system)"),
        (lambda environ, start_response: [], "WSGI"),
    ],
)
async def test_anything_else_is_refused_with_the_forms_that_work(system, named, expected):
    with pytest.raises(click.ClickException) as refused:
        ApiServer(maker_of(named, system)(), system)
    assert expected in refused.value.message
    assert "aiohttp or ASGI application" in refused.value.message


async def test_options_that_would_have_no_effect_are_named(system):
    assert "ApiSettings" in ApiServer(api_of(system), system, HostOptions(body_max_bytes=10)).unused["body_max_bytes"]
    unused = ApiServer(aiohttp_of(system), system, HostOptions(body_max_bytes=10, root_path="/shop")).unused
    assert list(unused) == ["root_path"]
    assert "add_subapp" in unused["root_path"]


async def test_only_an_asgi_application_needs_the_extra(system, monkeypatch):
    uninstall(monkeypatch, "uvicorn", used_by=api_server)
    ApiServer(aiohttp_of(system), system)
    with pytest.raises(click.ClickException, match=r"pip install httptools uvicorn websockets.*\[asgi\]"):
        ApiServer(bare_asgi, system)


@pytest.mark.thorough
async def test_an_old_uvicorn_is_named(system, monkeypatch):
    monkeypatch.setattr("uvicorn.__version__", "0.59.1")
    with pytest.raises(click.ClickException, match=r"needs uvicorn 1\.0.*0\.59\.1.*--upgrade"):
        ApiServer(bare_asgi, system)


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["_should_upgrade", "handle_websocket_upgrade"])
async def test_a_uvicorn_without_a_method_that_we_override_is_refused(system, monkeypatch, name):
    monkeypatch.delattr(f"uvicorn.protocols.http.httptools_impl.HttpToolsProtocol.{name}")
    with pytest.raises(ConfigurationError, match=rf"{name}.*uninstall httptools"):
        ApiServer(bare_asgi, system)


def test_there_is_no_current_system_outside_an_application():
    with pytest.raises(ConfigurationError, match=r"def api\(system\)"):
        current_system()
