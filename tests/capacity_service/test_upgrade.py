"""The service of 0.4.0 is replaced under load, and comes back after the newer events were stored."""

import asyncio
from collections import Counter
from itertools import count
from typing import Any, NamedTuple

import pytest

from actorkit.ids import shard_of
from tests.compatibility.history import unpack_release
from tests.processes.nodes import processes
from tests.support.waiting import until

pytestmark = pytest.mark.slow

SHARDS = 4
TOKEN = "X-Consistency-Token"


def one_pool_per_shard(prefix):
    return sorted({shard_of(f"pool/{prefix}{number}", SHARDS): f"{prefix}{number}" for number in range(99)}.values())


PLAIN = one_pool_per_shard("plain")
HELD = one_pool_per_shard("held")
CLOSED = one_pool_per_shard("closed")
KEYED = [
    ("pools", {"pool_id": PLAIN[0], "region": "north"}),
    ("reserve", {"pool_id": PLAIN[0], "quantity": 2, "reservation_id": "first"}),
    ("reserve", {"pool_id": PLAIN[1], "quantity": 1000}),
    ("release", {"reservation_id": f"{PLAIN[0]}~first", "quantity": 1}),
    ("reserve-all", {"reservations": [{"pool_id": pool, "reservation_id": "a"} for pool in PLAIN]}),
]


class Reply(NamedTuple):
    status: int
    body: Any
    token: str | None


class Api:
    def __init__(self, session, node):
        self._session = session
        self._url = f"{node.url}/rpc/"

    async def post(self, call, body, headers=None):
        async with self._session.post(self._url + call, json=body, headers=headers) as response:
            return Reply(response.status, await response.json(), response.headers.get(TOKEN))

    async def look_up(self, reservation_id):
        async with self._session.get(f"{self._url}reservations/{reservation_id}") as response:
            return Reply(response.status, await response.json(), None)

    async def keyed_writes(self):
        return [await self.post(call, body, {"Idempotency-Key": "k"}) for call, body in KEYED]


def ok(reply):
    assert reply.status == 200, reply.body
    return reply


class Load:
    """Sends the calls of 0.4.0 to ``apis`` in turn, until that list is empty. No request is retried."""

    def __init__(self, apis):
        self.apis = apis
        self._rounds = Counter()

    async def run(self, pool):
        for number in count():
            if not self.apis:
                return
            api = self.apis[number % len(self.apis)]
            other = self.apis[(number + 1) % len(self.apis)]
            made = ok(await api.post("reserve", {"pool_id": pool}))
            ok(await other.post("availability", {"limit": 2}, {TOKEN: made.token}))
            reservation_id = made.body["reservation_id"]
            assert ok(await other.look_up(reservation_id)).body["status"] == "held"
            ok(await api.post("release-all", {"releases": [{"reservation_id": reservation_id}]}))
            self._rounds[pool] += 1

    async def progress(self):
        before = self._rounds.copy()
        await until(lambda: all(self._rounds[pool] > before[pool] + 3 for pool in PLAIN), within_s=60)


async def check_new_calls_wait(api):
    for pool in PLAIN:
        for call, body in [
            ("reserve", {"pool_id": pool, "hold_s": 600}),
            ("reserve-all", {"reservations": [{"pool_id": HELD[0]}, {"pool_id": pool, "hold_s": 600}]}),
            ("change", {"reservation_id": f"{pool}~a", "quantity": 2}),
            ("pools", {"pool_id": pool, "capacity": 0, "if_version": 0}),
            ("pools", {"pool_id": pool, "closed": True}),
        ]:
            assert (await api.post(call, body)).status == 503
    ids = [{"reservation_id": f"{pool}~a"} for pool in PLAIN]
    assert await statuses(api.post("confirm", each) for each in ids) == {200, 503}
    assert (await api.post("confirm-all", {"confirmations": ids})).status == 503


async def statuses(requests):
    return {reply.status for reply in await asyncio.gather(*requests)}


async def test_a_deploy_fails_no_request_and_an_old_node_misreads_nothing(tmp_path, postgres):
    journal = f"{postgres.url}&schema={postgres.new_schema()}"
    async with processes(tmp_path, ["old", "new"], journal=journal, shards=SHARDS) as nodes:
        old_node, new_node = nodes.all
        old_node.release = unpack_release("0.4.0", tmp_path / "release")
        old = Api(nodes.session, old_node)
        new = Api(nodes.session, new_node)

        async def both_own_shards():
            return {await nodes.owner_of(shard) for shard in range(SHARDS)} == {"old", "new"}

        await nodes.start(old_node)
        await nodes.formed([old_node])
        for pool in PLAIN + HELD + CLOSED:
            ok(await old.post("pools", {"pool_id": pool, "capacity": 100}))
        first_replies = await old.keyed_writes()
        assert [reply.status for reply in first_replies] == [200, 200, 409, 200, 200]

        load = Load([old])
        async with asyncio.TaskGroup() as tasks:
            for pool in PLAIN:
                tasks.create_task(load.run(pool))
            await nodes.start(new_node)
            await nodes.formed(nodes.all)
            await until(both_own_shards)
            load.apis = [old, new]
            await load.progress()
            await check_new_calls_wait(new)
            load.apis = [new]
            await load.progress()
            assert await old_node.terminate() == 0
            await nodes.formed([new_node])
            await load.progress()
            load.apis = []
        assert await new.keyed_writes() == first_replies

        for pool in HELD:
            ok(await new.post("reserve", {"pool_id": pool, "reservation_id": "a", "hold_s": 600}))
        for pool in CLOSED:
            ok(await new.post("pools", {"pool_id": pool, "closed": True}))

        await nodes.start(old_node)
        await nodes.formed(nodes.all)
        await until(both_own_shards)
        for api in (old, new):
            assert await statuses(api.post("reserve", {"pool_id": pool}) for pool in PLAIN) == {200}
            print(await statuses(api.post("reserve", {"pool_id": pool}) for pool in CLOSED))
            listed = {pool["pool_id"] for pool in ok(await api.post("availability", {})).body["pools"]}
            print(listed)
            assert listed.issuperset(PLAIN)
            assert listed.isdisjoint(CLOSED)
        print(await statuses(old.look_up(f"{pool}~a") for pool in HELD))

        assert await old_node.terminate() == 0
        await nodes.formed([new_node])
        for pool in HELD:
            assert "expires_at" in ok(await new.look_up(f"{pool}~a")).body
            ok(await new.post("confirm", {"reservation_id": f"{pool}~a"}))
