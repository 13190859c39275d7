"""The fixtures and the sample appends that the contract's test classes share."""

from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final, TypeAlias

import pytest
import pytest_asyncio

from actorkit.journal.protocols import Append, NewEvent, Store
from actorkit.journal.records import ANY, Acquired, EventForm, Held, Lane, Reminder, Sending, Settlement

MakeStore: TypeAlias = Callable[[], Store]
"""A function that creates a store without opening it. All stores of one test must share the same data."""
SHARDS: Final = 4
OWNER: Final = "node-1#a"


def some_append(
    expected: int,
    *payloads: bytes,
    stream: str = "pool/a",
    shard: int = 0,
    epoch: int = 1,
    time_us: int | None = None,
    key: str | None = None,
    outcome: bytes | None = None,
    forms: tuple[EventForm, ...] = (),
) -> Append:
    """Build an ``Append`` for tests, with one event for each of the ``payloads``, or one default event.

    The other arguments set the fields of the same names. The default time grows with ``expected``.
    """
    return Append(
        shard=shard,
        epoch=epoch,
        stream=stream,
        expected=expected,
        events=tuple(NewEvent("Added", 1, payload) for payload in payloads or (b"x",)),
        time_us=100 + expected if time_us is None else time_us,
        metadata=b"meta",
        key=key,
        outcome=outcome,
        forms=forms,
    )


def outcome_of(
    expected: int, outcome: bytes, *, key: str, stream: str = "pool/a", shard: int = 0, epoch: int = 1, time_us: int = 0
) -> Append:
    """Build an ``Append`` that stores an ``outcome`` and no events. The arguments set the fields of the same names."""
    return Append(
        shard=shard,
        epoch=epoch,
        stream=stream,
        expected=expected,
        events=(),
        time_us=time_us or 100 + expected,
        metadata=b"meta",
        key=key,
        outcome=outcome,
    )


def owing(
    *,
    stream: str = "pool/a",
    shard: int = 0,
    epoch: int = 1,
    expected: int = ANY,
    time_us: int = 100,
    outcome: bytes | None = None,
    sends: tuple[Sending, ...] = (),
    reminders: tuple[Reminder, ...] = (),
    settles: Settlement | None = None,
    lanes: tuple[Lane, ...] = (),
) -> Append:
    """Build an ``Append`` that changes only the outbox. The arguments set the fields of the same names."""
    return Append(
        shard=shard,
        epoch=epoch,
        stream=stream,
        expected=expected,
        events=(),
        time_us=time_us,
        metadata=b"meta",
        outcome=outcome,
        sends=sends,
        reminders=reminders,
        settles=settles,
        lanes=lanes,
    )


async def take_shards(store: Store, shards: Sequence[int], *, owner: str = OWNER) -> list[Acquired | Held]:
    """Make ``owner`` a member of ``store`` if necessary, acquire ``shards`` for it, and return the results."""
    await store.heartbeat(owner, b"", joins=True)
    return await store.acquire(shards, owner=owner)


class StoreSpec:
    """The base class of the store test suites. Subclasses define the fixture ``make``."""

    @pytest.fixture
    def make(self) -> MakeStore:
        raise NotImplementedError("Define a fixture make() that returns a MakeStore.")

    @pytest_asyncio.fixture
    async def store(self, make: MakeStore) -> AsyncIterator[Store]:
        """An open store with four shards, all of them owned by ``OWNER`` under epoch 1."""
        store = make()
        await store.open(SHARDS)
        await take_shards(store, range(SHARDS))
        yield store
        await store.close()
