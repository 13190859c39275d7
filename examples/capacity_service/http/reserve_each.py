"""``POST /rpc/reserve-each``: many independent reservations share one request, and need no task each."""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Final

import structlog
from msgspec import UNSET, Meta, Raw, Struct, UnsetType

from actorkit import Rejected
from actorkit.errors import Unavailable
from actorkit.problems import Problem
from examples.capacity_service.answers import ReserveAnswer
from examples.capacity_service.entity import Pool
from examples.capacity_service.http.requests import KEY_MAX_CHARS, Body, ReserveRequest, or_none, scoped_key
from examples.capacity_service.http.tokens import Token, encode_writes

EACH_MAX: Final = 256
_KEY_REUSED: Final = 422

# A header cannot carry a key with a space at either end, so such an item could not be repeated alone.
Key = Annotated[str, Meta(pattern=r"^[!-~]([ -~]*[!-~])?\Z", min_length=1, max_length=KEY_MAX_CHARS)]

_log = structlog.get_logger("capacity_service")


class ReserveEachItem(ReserveRequest, frozen=True, forbid_unknown_fields=True):
    """A body of /rpc/reserve, with the key that would be its Idempotency-Key there."""

    idempotency_key: Key | UnsetType = UNSET


_ITEM: Final = Body(ReserveEachItem)


class ReserveEachRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Makes independent reservations. Each succeeds or fails alone, and those of one pool run in order."""

    reservations: Annotated[list[Raw], Meta(min_length=1, max_length=EACH_MAX)]


class ReserveEachResult(Struct, frozen=True, gc=False):
    """The status and the body with which /rpc/reserve would have answered."""

    status: int
    body: Any


class ReserveEachAnswer(Struct, frozen=True):
    """One result for each item, in the order of the request."""

    results: list[ReserveEachResult]


class Batch:
    """The reservations of one request. Its methods name an item by its index in the request."""

    def __init__(
        self,
        bodies: Sequence[Raw],
        *,
        request_key: str | None,
        pool: Callable[[str], Pool],
        statuses: Mapping[str, int],
    ) -> None:
        """``request_key`` covers the items that have no key of their own."""
        self._request_key = request_key
        self._pool = pool
        self._statuses = statuses
        self._items: dict[int, ReserveEachItem] = {}
        """The valid items."""
        self._results: dict[int, ReserveEachResult] = {}
        self._covered = Counter[str]()
        """The number of each pool's items that the request's key covers."""
        self._numbers: dict[int, int] = {}
        """The place of each covered item among those of its pool, from 1."""
        for index, body in enumerate(bodies):
            try:
                item = _ITEM.decode(bytes(body))
            except Problem as problem:
                self._results[index] = ReserveEachResult(problem.status, Raw(problem.json()))
                continue
            self._items[index] = item
            if request_key is not None and item.idempotency_key is UNSET:
                self._covered[item.pool_id] += 1
                self._numbers[index] = self._covered[item.pool_id]
        self._versions = {item.pool_id: 0 for item in self._items.values()}
        self.headers: dict[str, str] = {}
        """The headers of the items' problems, such as ``Retry-After``."""

    @property
    def token(self) -> str:
        """The consistency token for all results."""
        return encode_writes(map(Token._make, self._versions.items()))

    async def run(self, deadline_s: float) -> ReserveEachAnswer:
        """Run all items. It never raises, because some items may have been stored."""
        at_once: list[int] = []
        by_pool: dict[str, list[int]] = {}
        for index, item in self._items.items():
            if index in self._results:
                continue
            if item.pool_id in by_pool or self._shares_key(index):
                by_pool.setdefault(item.pool_id, []).append(index)
            else:
                at_once.append(index)
        async with asyncio.TaskGroup() as tasks:
            for indexes in by_pool.values():
                tasks.create_task(self._run_sharing_key(indexes, deadline_s))
            # These calls begin before the tasks do, so each pool gets its items in order.
            await self._run_at_once(at_once, deadline_s)
        return ReserveEachAnswer([self._results[index] for index in sorted(self._results)])

    def _shares_key(self, index: int) -> bool:
        """Return whether the request's key covers both this item and another of its pool."""
        return index in self._numbers and self._covered[self._items[index].pool_id] > 1

    async def _run_sharing_key(self, indexes: list[int], deadline_s: float) -> None:
        """Run a pool's first covered item alone, to learn whether the request's key was used with other items.

        If the earlier request had fewer, the last numbered keys are new, and would reserve its items a second time.
        """
        loop = asyncio.get_running_loop()
        end_s = loop.time() + deadline_s
        first, *others = indexes
        await self._run_at_once([first], deadline_s)
        left_s = end_s - loop.time()
        allowed: list[int] = []
        for index in others:
            if index in self._numbers and self._results[first].status == _KEY_REUSED:
                self._results[index] = self._results[first]
            elif left_s <= 0:
                self._fail(index, Unavailable(f"pool/{self._items[index].pool_id}", "an earlier item took too long"))
            else:
                allowed.append(index)
        await self._run_at_once(allowed, left_s)

    async def _run_at_once(self, indexes: list[int], deadline_s: float) -> None:
        """Begin all calls, and then collect their results."""
        replies: dict[int, asyncio.Future[ReserveAnswer]] = {}
        for index in indexes:
            try:
                replies[index] = self._begin(index, deadline_s)
            except Exception as error:  # noqa: BLE001 - it becomes the item's result
                self._fail(index, error)
        for index, reply in replies.items():
            try:
                answer = await reply
            except Exception as error:  # noqa: BLE001 - it becomes the item's result
                self._fail(index, error)
                # The traceback refers to this frame, and so would keep the whole batch in a reference cycle.
                error.__traceback__ = None
            else:
                self._note_version(answer.pool_id, answer.version)
                self._results[index] = ReserveEachResult(200, answer)

    def _begin(self, index: int, deadline_s: float) -> asyncio.Future[ReserveAnswer]:
        item = self._items[index]
        pool = self._pool(item.pool_id)
        slots = item.slots or ()
        key = None
        if item.idempotency_key is not UNSET:
            key = scoped_key("reserve", item.idempotency_key)
        elif self._request_key is not None:
            key = f"{self._request_key}:{self._numbers[index]}"
            if self._shares_key(index):
                one_of = pool.reserve_one_of.options(idempotency_key=key, deadline_s=deadline_s)
                return one_of.begin(self._covered[item.pool_id], *item.arguments(), or_none(item.hold_s), slots)
        if item.hold_s is UNSET:
            return pool.reserve.options(idempotency_key=key, deadline_s=deadline_s).begin(*item.arguments(), slots)
        return pool.hold.options(idempotency_key=key, deadline_s=deadline_s).begin(
            *item.arguments(), item.hold_s, slots
        )

    def _fail(self, index: int, error: Exception) -> None:
        item = self._items[index]
        is_keyed = item.idempotency_key is not UNSET or self._request_key is not None
        problem = Problem.of(error, statuses=self._statuses, keyed=is_keyed)
        if problem.status == 500:
            _log.error("http.internal_error", path="/rpc/reserve-each", exc_info=error)
        if isinstance(error, Rejected):
            self._note_version(item.pool_id, error.details.get("version", 0))
        self.headers.update(problem.headers)
        self._results[index] = ReserveEachResult(problem.status, Raw(problem.json()))

    def _note_version(self, pool_id: str, version: int) -> None:
        # A repeated item has the version of its first answer, which may be older than that of an earlier item.
        self._versions[pool_id] = max(self._versions[pool_id], version)
