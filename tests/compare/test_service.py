"""The service's comparison: its peer is correct and its checks find wrong results."""

import itertools
import json
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import msgspec
import pytest

from bench.compare.processes import PeerFailed, RunningProgram, reserved_port
from bench.compare.service.client import Client
from bench.compare.service.deployments import Nodes
from bench.compare.service.distance import way_to
from bench.compare.service.loads import POOLS_PER_REGION, Ledger, requests_of, reservation
from bench.compare.service.owners import Owners
from examples.capacity_service.answers import AvailabilityAnswer, ReserveAnswer
from tests.compare.calls import post

pytestmark = pytest.mark.heavy


@pytest.fixture(params=["sql_service", "group_commit_service"])
def peer(request, database, tmp_path):
    """The port of an SQL service."""
    command = [sys.executable, "-m", f"bench.compare.programs.{request.param}"]
    with RunningProgram(command, database, tmp_path) as program:
        program.description()
        program.ask("connections", 8)
        yield program.port


@pytest.mark.slow
def test_the_peer_never_oversells_and_repeats_its_answer_for_a_key(peer):
    post(peer, "pools", {"pool_id": "p", "capacity": 10})
    keys = [str(number // 2) for number in range(40)]
    with ThreadPoolExecutor(8) as threads:
        answers = list(threads.map(lambda key: post(peer, "reserve", {"pool_id": "p"}, key), keys))
    assert answers[::2] == answers[1::2]
    assert sorted(status for status, _ in answers[::2]) == [200] * 10 + [409] * 10
    granted = {key: body for key, (status, body) in zip(keys, answers, strict=True) if status == 200}
    assert sorted(msgspec.convert(body, ReserveAnswer).remaining for body in granted.values()) == list(range(10))

    key, body = granted.popitem()
    assert post(peer, "reserve", {"pool_id": "p"}, key) == (200, body), "although the pool is sold out"
    assert post(peer, "reserve", {"pool_id": "p", "quantity": 2}, key)[0] == 422
    assert post(peer, "reserve", {"pool_id": "p", "quantity": 0})[0] == 400
    assert post(peer, "reserve", {"pool_id": "other"})[0] == 404


@pytest.mark.slow
def test_the_peer_answers_availability_as_the_service_does(peer):
    window = {"starts_at": "2030-01-01T00:00:00Z", "ends_at": "2030-01-02T00:00:00Z", "labels": {"tier": "gold"}}
    for pool_id, capacity, region in (("b", 5, "west"), ("a", 3, "west"), ("c", 0, "west"), ("d", 5, "east")):
        post(peer, "pools", {"pool_id": pool_id, "capacity": capacity, "region": region, **window})
    post(peer, "reserve", {"pool_id": "a"})

    def found(**question):
        answer = msgspec.convert(post(peer, "availability", question)[1], AvailabilityAnswer)
        return [pool.pool_id for pool in answer.pools], answer.truncated

    first = {"pool_id": "a", "capacity": 3, "remaining": 2, "version": 2, "region": "west", **window}
    assert post(peer, "availability", {"pool_ids": ["a"]})[1]["pools"] == [first]
    assert found(region="west", min_remaining=1) == (["a", "b"], False)
    assert found(labels={"tier": "gold"}, ends_after=window["starts_at"], limit=3) == (["a", "b", "c"], True)
    assert found(starts_before=window["starts_at"]) == ([], False)


@pytest.mark.slow
def test_a_killed_node_has_stored_what_it_acknowledged_and_an_unknown_reservation_fails_the_check(database, tmp_path):
    postgres = SimpleNamespace(new_database=lambda: database, run=lambda *query: ["one owner|256|256"])
    nodes = Nodes(1, POOLS_PER_REGION, Path(sys.executable), postgres, tmp_path)
    with nodes.running(database, 1):
        nodes.wait_until_ready()
        nodes.create_pools()
        nodes.check_deduplication()
        played = nodes.play(itertools.islice(requests_of("reads", POOLS_PER_REGION), 50), callers=4)
    assert played.requests == 50
    with nodes.running(database, 1):
        nodes.wait_until_ready()
        nodes.check_deduplication()
        assert nodes.check_stored() == 1 + 5
        Client(nodes.ports, 1, Owners()).play([reservation(3)])
        with pytest.raises(PeerFailed, match="such as p3"):
            nodes.check_stored()


@pytest.mark.slow
def test_the_proxy_delays_requests_and_passes_on_all_bytes_and_the_end(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server, way_to(server.getsockname()[1], 20, tmp_path) as way:
        port = urlsplit(way.url("postgresql://postgres@127.0.0.1:1/name")).port
        with socket.create_connection(("127.0.0.1", port), timeout=60) as client, server.accept()[0] as served:
            begin_s = time.monotonic()
            client.sendall(b"one ")
            client.sendall(b"two")
            client.shutdown(socket.SHUT_WR)
            assert b"".join(iter(lambda: served.recv(100), b"")) == b"one two"
            assert time.monotonic() - begin_s >= 0.02
            served.sendall(b"!")
            assert client.recv(100) == b"!"


@pytest.mark.parametrize(
    ("versions", "reserved", "wrong"),
    [([3, 2], 2, []), ([2, 3], 1, ["p0"]), ([2], 2, ["p0"]), ([2, 2], 2, ["p0"]), ([], None, ["p0"])],
    ids=["right", "lost", "stored twice", "one version for two", "no pool"],
)
def test_the_ledger_finds_lost_and_repeated_reservations(versions, reserved, wrong):
    ledger = Ledger(1)
    ledger.record(json.dumps({"pool_id": "p0", "version": version}).encode() for version in versions)
    stored = [] if reserved is None else [json.dumps({"pool_id": "p0", "reserved": reserved}).encode()]
    assert ledger.wrong_pools(stored) == wrong


@pytest.mark.parametrize(
    ("load", "writes", "is_spread"), [("many", 100, True), ("reads", 10, True), ("hot", 100, False)]
)
def test_each_load_has_its_share_of_writes_and_a_new_key_for_each(load, writes, is_spread):
    reservations = [each for each in itertools.islice(requests_of(load, 3000), 100) if each.is_reservation]
    assert len({each.data.partition(b"Idempotency-Key: ")[2][:32] for each in reservations}) == writes
    assert (len({each.pool for each in reservations}) > 1) is is_spread


def test_a_reserved_port_is_not_given_out_again_and_a_server_can_bind_it():
    ports = {reserved_port() for _ in range(300)}
    assert len(ports) == 300
    socket.create_server(("127.0.0.1", ports.pop())).close()


def test_reads_do_not_repeat_a_question_that_the_service_could_have_cached():
    reads = [each.data for each in itertools.islice(requests_of("reads", 3000), 1000) if not each.is_reservation]
    assert len(reads) == 900
    assert len(set(reads)) > 890
