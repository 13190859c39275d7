"""``POST /rpc/reserve-each``: many independent reservations share one request, and need no task each."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Final

import structlog
from msgspec import UNSET, Meta, Raw, Struct, UnsetType

from actorkit import Rejected
from actorkit.problems import Problem
from examples.capacity_service.entity import Pool
from examples.capacity_service.http.requests import ReserveRequest, or_none
from examples.capacity_service.http.tokens import Token, encode_writes

__all__ = ["EACH_MAX", "Batch", "ReserveEachAnswer", "ReserveEachRequest"]

EACH_MAX: Final = 256

# A header cannot carry a key with a space at either end, so such an item could not be repeated alone.
Key = Annotated[str, Meta(pattern=r"^[!-~]([ -~]*[!-~])?\Z", min_length=1, max_length=128)]

_log = structlog.get_logger("capacity_service")


class ReserveEachItem(ReserveRequest, frozen=True, forbid_unknown_fields=True):
    """A body of /rpc/reserve, with the key that would be its Idempotency-Key there."""

    idempotency_key: Key | UnsetType = UNSET


class ReserveEachRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Makes independent reservations. Each succeeds or fails alone, and those of one pool run in order."""

    reservations: Annotated[list[ReserveEachItem], Meta(min_length=1, max_length=EACH_MAX)]


class ReserveEachResult(Struct, frozen=True, gc=False):
    """The status and the body with which /rpc/reserve would have answered."""

    status: int
    body: Any


class ReserveEachAnswer(Struct, frozen=True):
    """One result for each item, in the order of the request."""

    results: list[ReserveEachResult]


class Batch:
    """The reservations of one request."""

    def __init__(
        self,
        items: Sequence[ReserveEachItem],
        *,
        request_key: str | None,
        pool: Callable[[str], Pool],
        check_upgraded: Callable[[], None],
        statuses: Mapping[str, int],
    ) -> None:
        """``request_key`` covers the items that have no key of their own."""
        self._items = items
        self._request_key = request_key
        self._pool = pool
        self._check_upgraded = check_upgraded
        self._statuses = statuses
        self._covered = Counter([item.pool_id for item in items if item.idempotency_key is UNSET])
        """The number of each pool's items that the request's key covers."""
        self._covered_so_far = Counter[str]()
        self._versions = {item.pool_id: 0 for item in items}
        self.headers: dict[str, str] = {}
        """The headers of the items' problems, such as ``Retry-After``."""

    @property
    def token(self) -> str:
        """The consistency token for all results."""
        return encode_writes(map(Token._make, self._versions.items()))

    async def run(self, deadline_s: float) -> ReserveEachAnswer:
        """Begin all calls, and then collect their results. It never raises, because some items may have been stored."""
        replies: list[asyncio.Future[Any]] = []
        for item in self._items:
            try:
                reply = self._begin(item, deadline_s)
            except Exception as error:  # noqa: BLE001 - it becomes the item's result
                reply = asyncio.get_running_loop().create_future()
                reply.set_exception(error)
            replies.append(reply)
        results: list[ReserveEachResult] = []
        for item, reply in zip(self._items, replies, strict=True):
            try:
                answer = await reply
            except Exception as error:  # noqa: BLE001 - it becomes the item's result
                results.append(self._failed(item, error))
                # The traceback refers to this frame, and so would keep the whole batch in a reference cycle.
                error.__traceback__ = None
            else:
                self._note_version(item, answer.version)
                results.append(ReserveEachResult(200, answer))
        return ReserveEachAnswer(results)

    def _begin(self, item: ReserveEachItem, deadline_s: float) -> asyncio.Future[Any]:
        pool = self._pool(item.pool_id)
        key = None
        if item.idempotency_key is not UNSET:
            key = f"reserve:{item.idempotency_key}"
        elif self._request_key is not None:
            self._covered_so_far[item.pool_id] += 1
            key = f"{self._request_key}:{self._covered_so_far[item.pool_id]}"
            count = self._covered[item.pool_id]
            if count > 1:
                self._check_upgraded()
                one_of = pool.reserve_one_of.options(idempotency_key=key, deadline_s=deadline_s)
                return one_of.begin(count, *item.arguments(), or_none(item.hold_s))
        if item.hold_s is UNSET:
            return pool.reserve.options(idempotency_key=key, deadline_s=deadline_s).begin(*item.arguments())
        self._check_upgraded()
        return pool.hold.options(idempotency_key=key, deadline_s=deadline_s).begin(*item.arguments(), item.hold_s)

    def _failed(self, item: ReserveEachItem, error: Exception) -> ReserveEachResult:
        is_keyed = item.idempotency_key is not UNSET or self._request_key is not None
        problem = Problem.of(error, statuses=self._statuses, keyed=is_keyed)
        if problem.status == 500:
            _log.error("http.internal_error", path="/rpc/reserve-each", exc_info=error)
        if isinstance(error, Rejected):
            self._note_version(item, error.details.get("version", 0))
        self.headers.update(problem.headers)
        return ReserveEachResult(problem.status, Raw(problem.json()))

    def _note_version(self, item: ReserveEachItem, version: int) -> None:
        # A repeated item has the version of its first answer, which may be older than that of an earlier item.
        self._versions[item.pool_id] = max(self._versions[item.pool_id], version)
