"""deploy/haproxy.cfg in front of three real nodes: those of "Run a cluster", and those of the capacity service."""

import asyncio
import csv
import os
import signal
import socket
import sys
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, closing
from http.client import HTTPConnection
from itertools import cycle
from urllib.parse import quote

import aiohttp
import pytest
from aiohttp import web

from tests.cli.processes import ACTORKIT, environment
from tests.docs.pages import save_files
from tests.support.haproxy import haproxy, reserved_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow

IDS = [f"e{number}" for number in range(60)]
NODES = ("n1", "n2", "n3")


class Site:
    """Three nodes behind HAProxy. No request is ever repeated."""

    part: str
    ports: tuple[int, ...]

    def __init__(self, directory, stack):
        self.directory = directory
        self.port = {each: reserved_port(stack) for each in self.ports}
        self.nodes = {}
        self.sold = Counter()
        self._stack = stack

    async def start(self, name):
        options = [f"--name={name}", f"--journal=sqlite:///{self.directory}/journal.db", "--listen=127.0.0.1:0"]
        log = self._stack.enter_context((self.directory / f"{name}.log").open("a"))
        self.nodes[name] = await asyncio.create_subprocess_exec(
            *self.command(NODES.index(name)),
            *options,
            "--leave-delay-s=5",
            cwd=self.directory,
            env=environment() | {"STORE_TOKEN": "secret"},
            stdout=log,
            stderr=log,
        )

    async def kill_all(self):
        for node in self.nodes.values():
            if node.returncode is None:
                node.kill()
            await node.wait()

    async def until_haproxy_reports(self, names, condition):
        async def reports():
            async with self.http.get("/test-stats;csv") as answer:
                rows = {row["svname"]: row for row in csv.DictReader((await answer.text()).splitlines())}
            return all(condition(rows[name]) for name in names)

        await until(reports)

    async def until_all_are_up(self):
        await self.until_haproxy_reports(NODES, lambda row: row["status"] == "UP" and "L7OK" in row["check_status"])

    async def call(self, path, body=None, *, status=200, **options):
        method = "POST"
        if body is None and "data" not in options:
            method = "GET"
        async with self.http.request(method, path, json=body, **options) as answer:
            await answer.read()
        assert answer.status == status, await answer.text()
        assert "Entity-Owner" not in answer.headers
        assert "Pool-Owner" not in answer.headers
        assert answer.headers.get("Served-By", "balancer") == "balancer"
        return answer

    async def share_at_the_owner(self, request):
        answers = [await request(id) for id in IDS]
        return sum(map(is_direct, answers)) / len(answers)

    async def until_learned(self):
        """Sell in rounds until every request reaches its owner. Shards may still move after a start."""

        async def all_are_direct():
            return await self.share_at_the_owner(self.sell) == 1

        await until(all_are_direct)


class Store(Site):
    part = "api"
    ports = (8000, 8081, 8082, 8083, 9181, 9182, 9183)

    def command(self, number):
        addresses = [
            f"--http=127.0.0.1:{self.port[8081 + number]}",
            f"--operations=127.0.0.1:{self.port[9181 + number]}",
        ]
        return [*ACTORKIT, "node", "store", "--api=store:api", *addresses]

    async def create(self, id):
        return await self.sell(id)

    async def sell(self, id, **options):
        answer = await self.call(f"/item/{quote(id, safe='')}/sell", {"units": 1}, **options)
        self.sold[id] += 1
        return answer

    async def stored(self, id):
        return await (await self.call(f"/item/{id}/sell", {"units": 0})).json()


class Service(Site):
    part = "capacity_service"
    ports = (8001, 8080, 8081, 8082)

    def command(self, number):
        return [
            sys.executable,
            "-m",
            "examples.capacity_service",
            "node",
            f"--http=127.0.0.1:{self.port[8080 + number]}",
        ]

    async def create(self, id):
        return await self.call("/rpc/pools", {"pool_id": id, "capacity": 10**6})

    async def sell(self, id, **members):
        answer = await self.call("/rpc/reserve", {"pool_id": id, "quantity": 1, **members})
        self.sold[id] += 1
        return answer

    async def stored(self, id):
        return 10**6 - (await (await self.call(f"/rpc/pools/{id}")).json())["remaining"]


def is_direct(answer):
    assert answer.headers["Test-Served-By"]
    return answer.headers["Test-Served-By"] == answer.headers["Test-Owner"]


@asynccontextmanager
async def running(kind, directory):
    save_files("how-to/run-a-cluster.md", directory)
    async with AsyncExitStack() as stack:
        site = kind(directory, stack)
        stack.push_async_callback(site.kill_all)
        url = await stack.enter_async_context(haproxy(directory, site.part, site.port))
        session = aiohttp.ClientSession(url, headers={"Authorization": "Bearer secret"})
        site.http = await stack.enter_async_context(session)
        for name in NODES:
            await site.start(name)
        await site.until_all_are_up()
        assert sum([is_direct(await site.create(id)) for id in IDS]) < len(IDS)
        await site.until_learned()
        yield site


async def nodes_that_share(request):
    """Return how many requests each node gets from 96 callers."""

    async def caller():
        return [(await request()).headers["Test-Node"] for _ in range(10)]

    return Counter(node for nodes in await asyncio.gather(*(caller() for _ in range(96))) for node in nodes)


async def test_an_api_gets_each_request_at_its_owner(tmp_path):
    async with running(Store, tmp_path) as site:
        assert {(await site.sell(id)).headers["Test-Node"] for id in IDS} == set(NODES)
        for id in ("a/b", "żółć 😀", "x" * 255 + "1", "x" * 255 + "2"):
            await site.sell(id)
            assert [is_direct(await site.sell(id)) for _ in NODES] == [True] * 3

        # Neither a refused request nor a client's own header changes what HAProxy has learned.
        refused = await site.call("/item/e0/sell", {"units": 1}, status=403, headers={"Authorization": "no"})
        assert not refused.headers["Test-Owner"]
        await site.sell("e0", headers={"Entity-Owner": "mine", "Served-By": "mine"})
        assert [is_direct(await site.sell("e0")) for _ in NODES] == [True] * 3

        assert {(await site.call("/item/sales")).headers["Test-Node"] for _ in NODES} == set(NODES)
        async with site.http.get("/item/sales", headers={"Accept": "text/event-stream"}) as stream:
            assert await stream.content.readline()

        hot = await nodes_that_share(lambda: site.sell("e0"))
        assert min(hot[name] for name in NODES) > hot.total() / 10
        assert [is_direct(await site.sell("e0")) for _ in NODES] == [True] * 3
        assert {id: await site.stored(id) for id in IDS} == {id: site.sold[id] for id in IDS}


async def test_the_capacity_service_gets_each_request_at_its_owner(tmp_path):
    async with running(Service, tmp_path) as site:
        requests = [
            lambda pool: site.sell(pool, reservation_id="r", hold_s=600),
            lambda pool: site.call("/rpc/confirm", {"reservation_id": f"{pool}~r"}),
            lambda pool: site.call(f"/rpc/reservations/{pool}~r"),
            lambda pool: site.call(f"/rpc/reservations/{pool}%7Er"),
            lambda pool: site.call(f"/rpc/pools/{pool}"),
            lambda pool: site.call(f"/rpc/pools/{pool}/reservations"),
            lambda pool: site.call("/rpc/reserve", {"pool_id": pool, "quantity": 10**6}, status=409),
            lambda pool: site.call("/rpc/release", {"reservation_id": f"{pool}~r"}),
        ]
        for request in requests:
            assert await site.share_at_the_owner(request) == 1

        # Bodies without one pool, also one that exceeds HAProxy's buffer, pass unchanged.
        basket = {"reservations": [{"pool_id": "e1"}, {"pool_id": "e2"}]}
        await site.call("/rpc/reserve-all", basket)
        json = {"Content-Type": "application/json"}
        await site.call("/rpc/reserve", data=b" " * 20_000 + b'{"pool_id": "e3"}', headers=json)
        await site.call("/rpc/reserve", data=b'{"pool_id": ', headers=json, status=400)
        await site.call("/rpc/reserve", {"pool_id": ["e3"]}, status=400)
        assert {(await site.call("/rpc/availability", {})).headers["Test-Node"] for _ in NODES} == set(NODES)
        async with site.http.get("/rpc/availability/changes") as stream:
            assert stream.headers["Served-By"] == "balancer"
            assert await stream.content.readline()

        hot = await nodes_that_share(lambda: site.sell("e0"))
        assert min(hot[name] for name in NODES) > hot.total() / 10
        assert await site.share_at_the_owner(site.sell) == 1


@asynccontextmanager
async def stand_in(kind, directory, **options):
    """Yield HAProxy's URL, and the requests that a stand-in for the nodes has received."""
    received = []

    async def node(request):
        if request.method == "POST":
            received.append(request)
        if request.path == "/die":
            request.transport.close()
        return web.Response()

    async with AsyncExitStack() as stack:
        runner = web.ServerRunner(web.Server(node))
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        ports = dict.fromkeys(kind.ports, reserved_port(stack))
        await web.TCPSite(runner, "127.0.0.1", ports[8081]).start()
        ports[kind.ports[0]] = reserved_port(stack)
        yield await stack.enter_async_context(haproxy(directory, kind.part, ports, **options)), received


@asynccontextmanager
async def one_connection(kind, directory):
    """Yield a function that posts on one connection, and the requests that the nodes have received."""

    def post(path, headers):
        connection.request("POST", path, b"{}", dict(headers))
        answer = connection.getresponse()
        answer.read()
        return answer

    async with stand_in(kind, directory) as (url, received):
        with closing(HTTPConnection(url.removeprefix("http://"))) as connection:
            yield lambda path, headers=(): asyncio.to_thread(post, path, headers), received


@pytest.mark.parametrize("kind", [Store, Service])
async def test_a_client_gets_status_502_if_a_node_dies_before_it_answers(kind, tmp_path):
    """Clients such as curl repeat a POST if a reused connection closes without an answer."""
    async with one_connection(kind, tmp_path) as (post, received):
        assert not (await post("/live")).will_close
        assert (await post("/die")).status == 502
    assert [request.path for request in received] == ["/live", "/die"]


@pytest.mark.parametrize(("kind", "expected"), [(Store, [("x-forwarded-for", "127.0.0.1")]), (Service, [])])
async def test_a_node_learns_the_address_of_the_client_only_from_haproxy(kind, expected, tmp_path):
    claimed = {
        "X-Forwarded-For": "claimed",
        "x-forwarded-for": "claimed",
        "X-FORWARDED-PROTO": "https",
        "X-Forwarded-Host": "claimed",
        "Forwarded": "for=claimed",
    }
    async with one_connection(kind, tmp_path) as (post, received):
        await post("/live", claimed)
    headers = [(name.lower(), value) for name, value in received[0].headers.items()]
    assert [(name, value) for name, value in headers if "forwarded" in name] == expected


@pytest.mark.parametrize("kind", [Store, Service])
async def test_all_clients_are_answered_although_they_exceed_the_limits_and_keep_their_connections(kind, tmp_path):
    """HAProxy takes 40 clients here, and 90 connections in all."""
    async with stand_in(kind, tmp_path, shrink=100) as (url, received), AsyncExitStack() as stack:
        clients = []
        for _ in range(120):
            reader, writer = await asyncio.open_connection(*url.removeprefix("http://").split(":"))
            stack.callback(writer.close)
            clients.append((reader, writer))
        for _, writer in clients:
            writer.write(b"POST /live HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n{}")
        async with asyncio.timeout(30):  # An idle connection would be closed only after 75 s.
            statuses = [await reader.readline() for reader, _ in clients]
    assert statuses == [b"HTTP/1.1 200 OK\r\n"] * 120
    assert len(received) == 120


async def test_a_failed_reload_leaves_haproxy_running_and_a_later_one_works(tmp_path):
    file = tmp_path / "haproxy.cfg"
    log = tmp_path / "haproxy.log"

    async def reload(outcome):
        logged = len(log.read_text())

        async def has_begun():
            if "Reloading" in log.read_text()[logged:]:
                return True
            os.kill(int((tmp_path / "haproxy.pid").read_text()), signal.SIGUSR2)  # HAProxy ignores it while it starts.
            return False

        await until(has_begun)
        await until(lambda: outcome in log.read_text()[logged:])

    async def answers():
        try:
            async with aiohttp.ClientSession() as session, session.post(f"{url}/live") as answer:
                return answer.status == 200
        except aiohttp.ClientConnectorError:
            return False  # HAProxy pauses its listeners while it tries to bind.

    async with stand_in(Store, tmp_path) as (url, _):
        await until(lambda: "Loading success" in log.read_text())
        with socket.create_server(("127.0.0.1", 0)) as taken:
            added = f"listen added\n    bind 127.0.0.1:{taken.getsockname()[1]}\n"
            file.write_text(file.read_text() + added)
            await reload("Loading failure")
            await until(answers)
        await reload("Loading success")
        await until(answers)


async def test_a_reload_closes_a_connection_only_after_an_answer(tmp_path):
    async with one_connection(Store, tmp_path) as (post, _):
        assert not (await post("/live")).will_close
        master = int((tmp_path / "haproxy.pid").read_text())

        async def is_last_answer():
            os.kill(master, signal.SIGUSR2)  # HAProxy ignores the signal while it starts.
            answer = await post("/live")
            assert answer.status == 200
            return answer.will_close

        await until(is_last_answer)
        assert (await post("/live")).status == 200


@pytest.mark.parametrize("kind", [Store, Service])
@pytest.mark.heavy
async def test_no_request_fails_in_a_rolling_restart_or_after_a_crash(kind, tmp_path):
    async with running(kind, tmp_path) as site:
        is_deploying = True

        async def caller(ids):
            while is_deploying:
                await site.sell(next(ids))

        async with asyncio.TaskGroup() as callers:
            for number in range(2):
                callers.create_task(caller(cycle(IDS[number::2])))
            for name in NODES:
                site.nodes[name].terminate()
                assert await site.nodes[name].wait() == 0
                await site.start(name)
                await site.until_all_are_up()
            is_deploying = False
        await site.until_learned()

        # The connections close at once. Until two health checks have failed, the hints still name the dead node.
        site.nodes["n2"].kill()
        await site.nodes["n2"].wait()
        await site.until_haproxy_reports(["n2"], lambda row: row["srv_icur"] == "0")
        await site.until_learned()
        assert {id: await site.stored(id) for id in IDS} == {id: site.sold[id] for id in IDS}
