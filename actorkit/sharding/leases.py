"""Leases (a shell): acquires shards for this process and gives them up, and says whether they still are its own.

A shard that was acquired belongs to this node for as long as it is a member, which ``Cluster`` finds out once a second
for all of them together. So what is to be confirmed waits for its next announcement.

Each request to the store has a time limit; a request that is not answered in time is given up and sent again. The store
may carry it out all the same, later. So after any failure it is looked for some time whether this node has shards by
the store's account of which it does not know; it gives them up.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Protocol

import structlog

from actorkit.errors import JournalError, JournalFailed, JournalUnavailable
from actorkit.journal.protocols import Acquired, MemberStore
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

__all__ = ["Leases", "LocalMember"]

_log = structlog.get_logger("actorkit.sharding")
_BACKOFF_FIRST_S = 0.05
_BACKOFF_MAX_S = 1.0
_AT_ONCE = 16
_DOUBTFUL_S = 30.0
"""The time after a failure during which the request may still be carried out."""
_SAY_AGAIN_S = 60.0
"""The interval at which it is said again that shards are waited for, while they are the same owners'."""


class LocalMember(Protocol):
    """The membership of this node, as ``Cluster`` has it."""

    @property
    def owner(self) -> str:
        """The name under which this life of the node owns shards; empty while it may own none."""
        ...

    def valid(self) -> bool:
        """True as long as nobody else can own what is owned here."""
        ...

    def look(self) -> None:
        """Asks the store at once whether this node still is a member."""
        ...


class Leases:
    """All leases of one process."""

    def __init__(
        self,
        store: MemberStore,
        *,
        membership: LocalMember,
        settings: ShardingSettings,
        acquired: Callable[[Shard, bool, int], None],
        lost: Callable[[Shard], None],
        fatal: Callable[[JournalFailed], None],
    ) -> None:
        """``acquired(shard, unbroken, head)`` and ``lost(shard)`` tell the region; ``unbroken`` as ``Shard.acquired``
        has it."""
        self._store = store
        self._membership = membership
        self._settings = settings
        self._acquired = acquired
        self._lost = lost
        self._fatal = fatal
        self._held: dict[int, Shard] = {}
        self._wanted: dict[int, Shard] = {}
        self._wake = asyncio.Event()
        self._retry: asyncio.TimerHandle | None = None
        """The timer for asking again for shards that others have: one for all, set anew by each answer."""
        self._confirmations: list[tuple[Shard, int, Callable[[bool], None]]] = []
        """The arguments of each ``confirm`` that has no answer, in order; at most one for each entity in memory."""
        self._given_up: dict[int, int] = {}
        """The epochs of shards that were given up, of which the store has not been told."""
        self._giving_up = asyncio.Lock()
        self._doubtful_until_s = float("-inf")
        """The loop's time until which the store may still carry out a request that it has not answered."""
        self._task: asyncio.Task[None] | None = None
        self.held_by: dict[int, str] = {}
        """Wanted shards that another member has, and which."""
        self._said_owners: set[str] = set()
        self._say_again_s = 0.0

    def start(self) -> None:
        self._task = asyncio.create_task(self._acquire_wanted(), name="actorkit.leases")
        self._task.add_done_callback(self._ended)

    async def stop(self) -> None:
        """Gives all shards up."""
        if self._retry is not None:
            self._retry.cancel()
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        await self.release([*self._held.values(), *self._wanted.values()])

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Reports a crash of the task as fatal: without it, shards would have no owner."""
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.critical("leases.crashed", task=task.get_name(), exc_info=error)
            self._fatal(JournalFailed(f"{task.get_name()} crashed: {error!r}"))

    def want(self, shard: Shard) -> None:
        self._held.pop(shard.shard, None)
        self._wanted[shard.shard] = shard
        self._wake.set()

    def unwant(self, shard: Shard) -> None:
        """Stops acquiring a shard. A request on its way that acquires it all the same is undone."""
        self._wanted.pop(shard.shard, None)
        self.held_by.pop(shard.shard, None)

    def ask_now(self) -> None:
        """Asks at once for the wanted shards, which may be free now."""
        if self._wanted:
            self._wake.set()

    async def release(self, shards: Sequence[Shard]) -> None:
        """Gives shards up, so that others need not wait for their leases to run out.

        A store that does not answer is not waited for: then others do wait.
        """
        epochs = {shard.shard: shard.epoch for shard in shards if shard.epoch}
        for shard in shards:
            self._held.pop(shard.shard, None)
            self.unwant(shard)
            shard.lost()
        self._settle()
        await self._give_up(epochs)

    async def _give_up(self, epochs: dict[int, int]) -> None:
        """Releases shards in the store, one request at a time: those given up meanwhile go together in the next. A
        caller whose shards went with another's request waits for no further one."""
        owner = self._membership.owner
        if not epochs or not owner:
            return
        self._given_up.update(epochs)
        try:
            async with _limit(self._settings.acquire_timeout_s), self._giving_up:
                # Whoever comes to give something up in the same turn of the loop goes along.
                await asyncio.sleep(0)
                if epochs.items() & self._given_up.items():
                    together, self._given_up = self._given_up, {}
                    await self._store.release(together, owner=owner)
        except JournalError as error:
            self._report(error, "leases.not_released")

    async def _release_unknown(self, owner: str) -> None:
        """Gives up what this node has only by the store's account."""
        try:
            async with _limit(self._settings.acquire_timeout_s):
                statuses = await self._store.status()
        except JournalError as error:
            self._report(error, "leases.not_compared")
            return
        known = self._held.keys() | self._wanted.keys()
        await self._give_up(
            {each.shard: each.epoch for each in statuses if each.owner == owner and each.shard not in known}
        )

    # ----------------------------------------------------------------------------------------------------- acquiring

    async def _acquire_wanted(self) -> None:
        delay_s = _BACKOFF_FIRST_S
        while True:
            await self._wake.wait()
            self._wake.clear()
            owner = self._membership.owner
            if owner and asyncio.get_running_loop().time() < self._doubtful_until_s:
                await self._release_unknown(owner)
            numbers = sorted(self._wanted)
            if not owner or not numbers:
                # ``confirmed`` wakes it once this node may own some.
                continue
            try:
                async with _limit(self._settings.acquire_timeout_s):
                    answers = await self._store.acquire(numbers, owner=owner)
            except JournalError as error:
                self._report(error, "leases.not_acquired")
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, _BACKOFF_MAX_S)
                self._wake.set()
                continue
            delay_s = _BACKOFF_FIRST_S
            if owner != self._membership.owner:
                # What was given was given to a life of this node that has ended.
                self._wake.set()
                continue
            unwanted: dict[int, int] = {}
            given = 0
            for answer in answers:
                shard = self._wanted.get(answer.shard)
                if shard is None:
                    if isinstance(answer, Acquired):
                        unwanted[answer.shard] = answer.epoch
                    continue
                if isinstance(answer, Acquired):
                    del self._wanted[answer.shard]
                    self.held_by.pop(answer.shard, None)
                    self._held[answer.shard] = shard
                    unbroken = shard.acquired(answer.epoch)
                    self._acquired(shard, unbroken, answer.head)
                    if (given := given + 1) % _AT_ONCE == 0:
                        # All that has waited for them has just been delivered: other work runs in between.
                        await asyncio.sleep(0)
                else:
                    self.held_by[answer.shard] = answer.owner
                    if shard.epoch:
                        # It was ours, and its epoch was to be raised.
                        self._lose(shard)
            self._settle()
            await self._give_up(unwanted)
            self._say_who_is_waited_for()
            if self._retry is not None:
                self._retry.cancel()
                self._retry = None
            if self._wanted:
                self._retry = asyncio.get_running_loop().call_later(self._settings.acquire_retry_s, self._wake.set)

    def _say_who_is_waited_for(self) -> None:
        """Logs the owners that are waited for: when there is a new one, and now and then while the wait lasts."""
        owners = set(self.held_by.values())
        now_s = asyncio.get_running_loop().time()
        if not owners <= self._said_owners or (owners and now_s >= self._say_again_s):
            self._say_again_s = now_s + _SAY_AGAIN_S
            _log.info(
                "leases.waiting",
                owners=sorted(owners),
                shards=len(self.held_by),
                hint="they hand these shards over, or are gone soon",
            )
        self._said_owners = owners

    # -------------------------------------------------------------------------------------------- told by membership

    def confirmed(self) -> None:
        """Notes that this node's membership was renewed, so that its shards are still its own."""
        self._settle()
        if self._wanted or asyncio.get_running_loop().time() < self._doubtful_until_s:
            self._wake.set()

    def excluded(self) -> None:
        """Marks all shards as lost: this node was excluded, so others may own them."""
        for shard in list(self._held.values()):
            del self._held[shard.shard]
            self._lose(shard)
        # Whoever is told may want others, or these no more.
        for shard in list(self._wanted.values()):
            if shard.epoch:
                self._lose(shard)
        self._settle()

    def _lose(self, shard: Shard) -> None:
        _log.warning("leases.lost", shard=shard.shard, epoch=shard.epoch)
        shard.lost()
        self._lost(shard)

    # ---------------------------------------------------------------------------------------------------- confirming

    def confirm(self, shard: Shard, epoch: int, decided: Callable[[bool], None]) -> None:
        self._confirmations.append((shard, epoch, decided))
        self._membership.look()

    def _settle(self) -> None:
        """Says what is known by now to those who wait for it."""
        asked, self._confirmations = self._confirmations, []
        for shard, epoch, decided in asked:
            # A later epoch confirms nothing where somebody else may have written in between.
            unbroken = shard.epoch != 0 and epoch >= shard.unbroken_since
            if unbroken and not shard.lease_is_valid():
                self._confirmations.append((shard, epoch, decided))
                continue
            try:
                decided(unbroken)
            except Exception as error:  # noqa: BLE001 - a defect there must not strand the others
                _log.critical("leases.decision_crashed", shard=shard.shard, exc_info=error)

    def _report(self, error: JournalError, what: str) -> None:
        _log.warning(what, why=str(error))
        self._doubtful_until_s = asyncio.get_running_loop().time() + _DOUBTFUL_S
        if isinstance(error, JournalFailed):
            self._fatal(error)


@asynccontextmanager
async def _limit(within_s: float) -> AsyncGenerator[None, None]:
    """A time limit for one request. Raises ``JournalUnavailable``, although it may yet be carried out: see above."""
    try:
        async with asyncio.timeout(within_s):
            yield
    except TimeoutError:
        raise JournalUnavailable(f"the store has not answered within {within_s:g} s") from None
