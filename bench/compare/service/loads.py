"""The requests of the service's loads, and the ledger that checks their answers. No I/O."""

import itertools
import json
import random
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

CAPACITY = 10**9
POOLS_PER_REGION = 20
READS_PER_WRITE = 9
WANTED_MAX = 10**6
"""Each read asks for a random number of units. The service would answer a repeated question from a cache."""
LOADS = {"many": "many pools", "reads": "nine reads per write", "hot": "one hot pool"}
"""In the order of their measurement. The hot pool comes last, because the other pools are passivated meanwhile."""
ARRIVALS_PER_S = {"arrivals": 300}
"""The loads whose requests arrive at random times. Their figure is the latency, and that of the others the rate."""
STANDBY_LOADS = {
    "arrivals": f"{ARRIVALS_PER_S['arrivals']} random arrivals a second",
    "many": LOADS["many"],
    "four": "four callers",
    "hot": LOADS["hot"],
}
_POST = b"POST /rpc/%b HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n%bContent-Length: %d\r\n\r\n%b"


class Request(NamedTuple):
    data: bytes
    pool: int | None = None
    """The one pool that the request is about."""
    is_reservation: bool = False
    is_basket: bool = False
    """Whether the request reserves in several pools or slots, all or nothing. A rejection is then a valid answer."""


def post(route: bytes, body: bytes, key: bytes | None = None) -> bytes:
    return _POST % (route, b"" if key is None else b"Idempotency-Key: %b\r\n" % key, len(body), body)


def new_key() -> bytes:
    return b"%032x" % random.getrandbits(128)


def creation(pool: int, capacity: int | dict[str, int] = CAPACITY) -> Request:
    """``capacity`` is one number, or that of each slot."""
    member = "slots" if isinstance(capacity, dict) else "capacity"
    body = {"pool_id": f"p{pool}", member: capacity, "region": f"r{pool // POOLS_PER_REGION}"}
    body |= {"starts_at": "2030-01-01T00:00:00Z", "ends_at": "2030-01-02T00:00:00Z", "labels": {"tier": "standard"}}
    return Request(post(b"pools", json.dumps(body).encode(), new_key()), pool)


def reservation(pool: int, key: bytes | None = None) -> Request:
    return Request(post(b"reserve", b'{"pool_id":"p%d","quantity":1}' % pool, key or new_key()), pool, True)


def basket(pools: Iterable[int]) -> Request:
    items = b",".join(b'{"pool_id":"p%d","quantity":1}' % pool for pool in pools)
    return Request(post(b"reserve-all", b'{"reservations":[%b]}' % items, new_key()), is_basket=True)


def basket_of_slots(pool: int, slots: Iterable[str]) -> Request:
    body = b'{"pool_id":"p%d","quantity":1,"slots":["%b"]}' % (pool, '","'.join(slots).encode())
    return Request(post(b"reserve", body, new_key()), is_basket=True)


def availability(region: int, wanted: int) -> Request:
    return Request(post(b"availability", b'{"region":"r%d","min_remaining":%d}' % (region, wanted)))


def description(pool: int) -> Request:
    return Request(b"GET /rpc/pools/p%d HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" % pool, pool)


def callers_of(load: str, usual: int) -> int:
    if load == "four":
        return 4
    return usual


def requests_of(load: str, pools: int) -> Iterator[Request]:
    """An endless series. Every reservation has a new key."""
    if load == "hot":
        pools = 1
    for number in itertools.count():
        if load == "reads" and number % (READS_PER_WRITE + 1):
            yield availability(random.randrange(pools // POOLS_PER_REGION), random.randint(1, WANTED_MAX))
        else:
            yield reservation(random.randrange(pools))


class Ledger:
    """The reservations that a service has acknowledged. Each raises its pool's version by one, from 1."""

    def __init__(self, pools: int) -> None:
        self.pools: list[int] = []
        self._versions: dict[str, list[int]] = {}
        self._units = Counter[str]()
        self.add(range(pools))

    def __len__(self) -> int:
        """The reserved units. A reservation has one, or one in each of its slots."""
        return self._units.total()

    def add(self, pools: Iterable[int]) -> None:
        for pool in pools:
            self.pools.append(pool)
            self._versions[f"p{pool}"] = []

    def record(self, answers: Iterable[bytes]) -> None:
        for answer in map(json.loads, answers):
            for each in answer.get("reservations", [answer]):
                self._versions[each["pool_id"]].append(each["version"])
                self._units[each["pool_id"]] += len(each.get("slots", ())) or 1

    def wrong_pools(self, descriptions: Iterable[bytes]) -> list[str]:
        """The pools that have not stored exactly the acknowledged reservations, each under a version of its own."""
        stored = {each["pool_id"]: each["reserved"] for each in map(json.loads, descriptions)}
        return [
            pool
            for pool, versions in self._versions.items()
            if stored.get(pool) != self._units[pool] or sorted(versions) != list(range(2, len(versions) + 2))
        ]
