"""The replay's HTTP client, which repeats each request until it gets a final answer.

After a broken connection, an overload or an unknown outcome, the client sends the same request, with the same
``Idempotency-Key``, to the next node. It gives up after ``patience_s``. The first attempt goes to the pool's owner, if
an earlier answer has named it.

Every client of the service should retry like this: with growing pauses, jitter and a budget. The replay must finish
all its work, so without budget it takes the longest pause. A client that may fail passes the error on instead.
"""

import asyncio
import random
import time
from collections.abc import Sequence
from http import HTTPStatus
from typing import NamedTuple

import aiohttp
import msgspec

from actorkit import RetryBudget
from examples.capacity_service.replay.hints import OwnerHints

BACKOFF_MIN_S = 0.025
BACKOFF_MAX_S = 2.0
"""Jitter makes each pause up to twice as long."""
ATTEMPT_TIMEOUT_S = 15.0
"""This exceeds the service's deadline, so that the service reports how a request ended."""


class ReserveAnswer(msgspec.Struct, frozen=True):
    """The fields that the replay reads from the answer to ``POST /rpc/reserve``."""

    reservation_id: str
    remaining: int
    version: int
    slots: tuple[str, ...] = ()


class ReleaseAnswer(msgspec.Struct, frozen=True):
    """The fields that the replay reads from the answer to ``POST /rpc/release``."""

    released: int
    remaining: int
    version: int


class ReserveAllAnswer(msgspec.Struct, frozen=True):
    """The fields that the replay reads from the answer to ``POST /rpc/reserve-all``."""

    reservations: list[ReserveAnswer]


class ReleaseAllAnswer(msgspec.Struct, frozen=True):
    """The fields that the replay reads from the answer to ``POST /rpc/release-all``."""

    releases: list[ReleaseAnswer]


class ReservationAnswer(msgspec.Struct, frozen=True):
    """The fields that the replay reads from a look-up or a confirmation."""

    reservation_id: str
    held: int
    status: str
    expires_at: str | None = None


class ConfirmAllAnswer(msgspec.Struct, frozen=True):
    """The fields that the replay reads from the answer to ``POST /rpc/confirm-all``."""

    reservations: list[ReservationAnswer]


class SlotAnswer(msgspec.Struct, frozen=True):
    """The fields that the replay reads from a slot."""

    capacity: int
    remaining: int


class PoolAnswer(msgspec.Struct, frozen=True):
    """The fields that the replay reads from a pool, also in an availability answer."""

    pool_id: str
    capacity: int
    remaining: int
    version: int
    slots: dict[str, SlotAnswer] = {}


class AsOf(msgspec.Struct, frozen=True):
    """The upper bound on the age of an availability answer."""

    oldest_source_ms: int


class AvailabilityAnswer(msgspec.Struct, frozen=True):
    """The fields that the replay reads from the answer to ``POST /rpc/availability``."""

    pools: list[PoolAnswer]
    as_of: AsOf


class Problem(msgspec.Struct, frozen=True):
    """The fields that the replay reads from an error (RFC 9457)."""

    type: str = ""
    detail: str = ""
    retryable: bool = False
    remaining: int = 0
    pool_id: str = ""
    slot: str = ""
    version: int = 0

    @property
    def name(self) -> str:
        return self.type.rpartition("/")[2]


class Response(NamedTuple):
    """A final answer, with its number of attempts. The times are seconds since 1970."""

    status: int
    body: bytes
    attempts: int
    started_s: float
    ended_s: float

    @property
    def ok(self) -> bool:
        return self.status == HTTPStatus.OK

    @property
    def described(self) -> str:
        """The status and the start of the body, for a message."""
        return f"{self.status} {self.body[:200].decode(errors='replace')}"

    @property
    def problem(self) -> Problem:
        """The problem document, or an empty one if the body is something else."""
        return _problem(self.body)


class GaveUp(Exception):
    """No node gave a final answer within ``patience_s``."""


class _Unreachable(Exception):
    """The node that the request was meant for accepts no connection."""


class ServiceClient:
    """Talks to one service through any of its nodes, over kept-alive connections.

    Use it as an async context manager. With ``follow_hints=False`` the nodes always take turns.
    """

    def __init__(
        self, urls: Sequence[str], *, connections: int, patience_s: float, follow_hints: bool = True, token: str = ""
    ) -> None:
        self._headers: dict[str, str] = {}
        if token:
            self._headers["Authorization"] = f"Bearer {token}"
        self._urls = [url.rstrip("/") for url in urls]
        self._next_url = 0
        self._follow_hints = follow_hints
        self._hints: OwnerHints[str] = OwnerHints()
        self._connections = connections
        self.patience_s = patience_s
        self._session: aiohttp.ClientSession | None = None
        self._wall_offset_s = time.time() - time.perf_counter()
        self._budget = RetryBudget()
        self.retries = 0

    async def __aenter__(self) -> ServiceClient:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=self._connections),
            headers=self._headers,
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=ATTEMPT_TIMEOUT_S),
            skip_auto_headers=("User-Agent", "Accept", "Accept-Encoding"),
        )
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        assert self._session is not None
        await self._session.close()

    async def post(self, path: str, body: object, *, key: str, pool_id: str = "") -> Response:
        """Send a write until it has a final answer. ``pool_id`` is its only pool, if any. Raises ``GaveUp``."""
        headers = {"Content-Type": "application/json", "Idempotency-Key": key}
        return await self._send("POST", path, headers, msgspec.json.encode(body), pool_id=pool_id)

    async def get(self, path: str, *, pool_id: str = "") -> Response:
        """Send a read until it has a final answer. Raises ``GaveUp``."""
        return await self._send("GET", path, {}, None, pool_id=pool_id)

    async def ask(self, url: str, path: str, body: object) -> Response | None:
        """Send a read to one node only. Return ``None`` if the node is unreachable. Raises ``GaveUp``."""
        try:
            return await self._send("POST", path, {"Content-Type": "application/json"}, msgspec.json.encode(body), url)
        except _Unreachable:
            return None

    async def ask_once(self, url: str, path: str, body: object) -> Response | None:
        """Send a read to one node, without retries. Return ``None`` if the node does not answer."""
        started_s = time.perf_counter()
        headers = {"Content-Type": "application/json"}
        try:
            answer = await self._attempt("POST", url + path, headers, msgspec.json.encode(body))
        except aiohttp.ClientError, TimeoutError, OSError:
            return None
        return Response(answer.status, answer.body, 1, self._wall(started_s), self._wall())

    async def _send(
        self, method: str, path: str, headers: dict[str, str], body: bytes | None, url: str = "", pool_id: str = ""
    ) -> Response:
        started_s = time.perf_counter()
        attempts, backoff_s = 0, BACKOFF_MIN_S
        first = 0 if url else self._first_node(pool_id)
        while True:
            node = url or self._urls[(first + attempts) % len(self._urls)]
            attempts += 1
            wait_s = 0.0
            try:
                answer = await self._attempt(method, node + path, headers, body)
                self._hints.learn(node, served_by=answer.served_by, pool_id=pool_id, owner=answer.owner)
                if answer.status < HTTPStatus.BAD_REQUEST or not _problem(answer.body).retryable:
                    self._budget.succeeded()
                    return Response(answer.status, answer.body, attempts, self._wall(started_s), self._wall())
                failure = f"{answer.status} {_problem(answer.body).name}"
                wait_s = answer.retry_after_s
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                self._hints.forget(node)
                if url and isinstance(error, aiohttp.ClientConnectorError):
                    raise _Unreachable from error
                failure = f"{type(error).__name__} {error}".rstrip()
            self.retries += 1
            wait_s = self._pause_s(max(wait_s, backoff_s))
            backoff_s = min(BACKOFF_MAX_S, backoff_s * 2)
            if time.perf_counter() - started_s + wait_s > self.patience_s:
                raise GaveUp(
                    f"{method} {path}: no final answer for {self.patience_s:g} s; the last attempt ended with {failure}"
                )
            await asyncio.sleep(wait_s)

    def _pause_s(self, wanted_s: float) -> float:
        if not self._budget.allows_retry():
            wanted_s = BACKOFF_MAX_S
        # Clients that were refused together must not come back together, so `Retry-After` gets jitter too.
        return min(wanted_s, BACKOFF_MAX_S) * random.uniform(1, 2)  # noqa: S311 (jitter)

    def _first_node(self, pool_id: str) -> int:
        """Return the index of the node that gets a request's first attempt."""
        owner = self._hints.owner_of(pool_id) if self._follow_hints else None
        if owner is not None:
            return self._urls.index(owner)
        turn = self._next_url
        self._next_url += 1  # The nodes take turns, so that all of them have work.
        return turn

    async def _attempt(self, method: str, url: str, headers: dict[str, str], body: bytes | None) -> _RawAnswer:
        assert self._session is not None
        async with self._session.request(method, url, data=body, headers=headers) as response:
            retry_after = response.headers.get("Retry-After", "")
            return _RawAnswer(
                response.status,
                await response.read(),
                float(retry_after) if retry_after.isdigit() else 0.0,
                response.headers.get("Served-By", ""),
                response.headers.get("Pool-Owner", ""),
            )

    def _wall(self, perf_s: float | None = None) -> float:
        return self._wall_offset_s + (time.perf_counter() if perf_s is None else perf_s)


class _RawAnswer(NamedTuple):
    status: int
    body: bytes
    retry_after_s: float
    served_by: str
    owner: str


def _problem(body: bytes) -> Problem:
    try:
        return msgspec.json.decode(body, type=Problem)
    except msgspec.DecodeError:
        return Problem()
