"""One configuration works in IPv4 and IPv6 networks."""

import asyncio
import socket

import aiohttp
import pytest

from actorkit import ActorSystem
from actorkit.http import Listener
from actorkit.remoting.security import host_and_port
from tests.support.waiting import until


def has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


pytestmark = [pytest.mark.thorough, pytest.mark.skipif(not has_ipv6(), reason="platform: there is no IPv6")]


async def test_a_star_is_every_address_of_both_families(tmp_path):
    listeners = [Listener("*", 0) for _ in range(2)]
    for listener in listeners:
        for host in ("127.0.0.1", "::1"):
            socket.create_connection((host, listener.port)).close()
    for listener in listeners:
        await listener.stop()
    peers, operations = (listener.port for listener in listeners)
    journal = f"sqlite:///{tmp_path}/journal.db"
    async with ActorSystem(journal, shards=1, listen=f"*:{peers}", operations=f"*:{operations}"):
        for host in ("127.0.0.1", "[::1]"):
            async with aiohttp.request("GET", f"http://{host}:{operations}/health/live") as answer:
                assert answer.status == 200
            async with aiohttp.request("GET", f"http://{host}:{peers}/") as answer:
                assert answer.status == 404


@pytest.mark.parametrize(
    ("given", "advertised"), [("[127.0.0.1]:0", "127.0.0.1:"), ("[::1]:0", "[::1]:"), ("::1:0", "[::1]:")]
)
async def test_nodes_connect_with_or_without_brackets(tmp_path, given, advertised):
    journal = f"sqlite:///{tmp_path}/journal.db"
    first = ActorSystem(journal, shards=2, listen=given, operations="")
    second = ActorSystem(journal, shards=2, listen=given, advertise=given, operations="")
    async with first, second:
        addresses = [each.clustering.remoting.address for each in (first, second)]
        assert all(address.startswith(advertised) for address in addresses)
        await until(lambda: first.clustering.remoting.connected(addresses[1]))


@pytest.mark.thorough
@pytest.mark.parametrize("advertise", ["127.0.0.1", "${POD_IP}:9080"])
async def test_a_node_whose_advertised_address_is_incomplete_can_be_dialed(tmp_path, advertise):
    async with ActorSystem(f"sqlite:///{tmp_path}/j.db", shards=2, advertise=advertise, operations="") as system:
        _, writer = await asyncio.open_connection(*host_and_port(system.clustering.remoting.address))
        writer.close()
        await writer.wait_closed()
