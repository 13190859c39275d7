"""The outbox relay: delivers messages and reminders when they are due.

Messages and reminders are rows of the journal, written with the decision that caused them. The node that serves a shard
delivers what belongs to its streams: it knows when the next of it is due, reads it then in pages, oldest first, and has
a bounded number of deliveries under way. A row goes with the append that handles it, at whoever receives it, so
everything here may be lost, late or done twice. Most messages are never read: where the journal says that nothing waits
before them, they are delivered as soon as they are stored.

A *lane* is what one entity has sent to another: its messages go in order, and where the first cannot be handled, the
lane waits, for longer each time. Nobody else does.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final, Literal, TypeAlias

import msgspec
import structlog

from actorkit._util.backoff import backoff_s
from actorkit._util.clock import Clock
from actorkit._util.histogram import LONG_BOUNDS_S, Histogram
from actorkit._util.stalls import stall_watch
from actorkit.errors import ActorkitError, HandlerFailed, JournalError, Overloaded, Rejected
from actorkit.ids import NO_TRACE, PersistenceId
from actorkit.journal.checks import NUMBER_BITS
from actorkit.journal.protocols import ANY, Append, Appended, Due, Journal, Lane, Reminder, Sending, Settlement
from actorkit.journal.writer import GroupCommit
from actorkit.persistence.calls import NOWHERE, Call
from actorkit.persistence.messages import DELIVERY, POSTED, delivered
from actorkit.persistence.records import (
    StoredCall,
    decode_stored_call,
    encode_rejection,
    encode_stored_call,
    metadata_of,
)
from actorkit.serialization.encoding import UNDECODABLE
from actorkit.sharding.region import Region
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

__all__ = ["Relay"]

_log = structlog.get_logger("actorkit.sharding")

Key: TypeAlias = tuple[str, str, bool]
"""The stream, the name of its reminder or the receiver of its lane, and whether it is a lane."""

_NEVER_US: Final = 1 << 62
_PAGE_MESSAGES: Final = 64
_PAGE_BYTES: Final = 1 << 15
"""The size from which a lane's page may have lacked room for the next message, which can take nearly a whole page."""
_UNDER_WAY_MAX_BYTES: Final = 256 << 20
"""The size of the deliveries under way at which reading stops."""
_LANES_MAX: Final = 1_000
"""The most lanes of a shard whose messages are counted."""
_MEANWHILE_MAX: Final = 100_000
"""The most lanes and reminders whose changes are noted during one read. Others may be tried twice, or wait until all
are looked at."""
_FAILING_MAX: Final = 10_000
"""The most failing deliveries that are counted."""
_AWAY_MAX_S: Final = 10.0
"""The longest wait before an absent receiver is tried again."""
_TRIES_OF_UNREADABLE: Final = 6
"""The tries assumed for a reminder that this release cannot read, so that the next comes in about half a minute."""


class Relay:
    """Delivers for the shards that are served here."""

    def __init__(
        self, region: Region, journal: Journal, writer: GroupCommit, *, clock: Clock, settings: ShardingSettings
    ) -> None:
        self._region = region
        self._journal = journal
        self._writer = writer
        self._clock = clock
        self._settings = settings
        self._loop = asyncio.get_running_loop()
        self._next_us: dict[int, int] = {}
        """The time before which nothing is due, for each shard that has been looked at."""
        self._under_way: dict[Key, int] = {}
        """Deliveries under way, each with the amount that has come for it meanwhile."""
        self._taken: list[Due] = []
        """The deliveries that begin in the next turn of the loop."""
        self._under_way_bytes = 0
        self._meanwhile: dict[Key, Literal["taken", "changed"]] = {}
        """Lanes and reminders of which the page that is being read may be out of date."""
        self._calls: dict[Key, Call[Any]] = {}
        """The deliveries that have no answer."""
        self._waiting: dict[int, dict[tuple[str, str], int]] = {}
        """The rough number of unhandled messages, by shard and lane, for a bounded number of lanes."""
        self._failing: dict[Key, tuple[int, int]] = {}
        """Deliveries whose last attempt failed here, each with its shard and the time by which the next has ended."""
        self._timer: asyncio.TimerHandle | None = None
        self._wake_us = _NEVER_US
        self._reading = False
        self._is_full = False
        """True if as much is under way as may be: reading goes on when half of it has ended."""
        self._closed = False
        self.delivered = 0
        """Count of messages and reminders that were handled."""
        self.delay_seconds = Histogram(LONG_BOUNDS_S)
        """The time from when a delivery was due until it was handled."""
        self.failed = 0
        """Count of deliveries that failed, and are tried again."""

    def start(self) -> None:
        """Starts delivering what is due."""
        self._look_around()

    def close(self) -> None:
        """Stops delivering, without waiting for what is under way."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        for call in self._calls.values():
            call.withdraw()

    @property
    def under_way(self) -> int:
        """The number of deliveries that have no answer yet."""
        return len(self._under_way)

    @property
    def failing(self) -> int:
        """The number of lanes and reminders whose last attempt on this node failed. Any thread may read it."""
        now_us, shards = self._clock.wall_us(), self._region.shards
        return sum(until_us > now_us and shards[shard].epoch != 0 for shard, until_us in list(self._failing.values()))

    # --------------------------------------------------------------------------------------------------- what is due

    def served(self, shard: Shard) -> None:
        """Looks for what is due in a shard that is now served here."""
        self._waiting[shard.number] = {}
        self._due(shard.number, 0)

    def owes(self, shard: int) -> None:
        """Notes that others have added to what the shard owes, and it is due."""
        self._due(shard, 0)

    def decided(self, append: Append, result: Appended) -> None:
        """Schedules the messages, reminders and retries of lanes that an append has stored."""
        due_us, under_way, sender = _NEVER_US, self._under_way, append.stream
        waiting = self._waiting.setdefault(append.shard, {})
        for number, sending in enumerate(append.sends, result.position << NUMBER_BITS):
            target, call = sending.target, sending.call
            lane = sender, target
            count = waiting.get(lane, 0)
            if count or len(waiting) < _LANES_MAX:
                waiting[lane] = count + 1
            if (key := (sender, target, True)) in under_way:
                under_way[key] += 1
            elif result.first_in_lanes and self._is_half_free:
                # Half of the room is left for what has to be read, which is older.
                self._take(Due(append.shard, sender, target, True, append.time_us, 0, ((number, call),)))
                self._note(key, "taken")
            else:
                self._note(key, "changed")
                due_us = 0
        for reminder in append.reminders:
            if (key := (append.stream, reminder.name, False)) in under_way:
                under_way[key] += 1
            elif reminder.at_us:
                self._note(key, "changed")
                due_us = min(due_us, reminder.at_us)
        for put_off in append.lanes:
            if put_off.tries:
                due_us = min(due_us, put_off.at_us)
        if due_us < _NEVER_US:
            self._due(append.shard, due_us)

    def _note(self, key: Key, what: Literal["taken", "changed"]) -> None:
        if self._reading and len(self._meanwhile) < _MEANWHILE_MAX and self._meanwhile.get(key) != "taken":
            self._meanwhile[key] = what

    @property
    def _room(self) -> int:
        """The number of further deliveries that may be under way."""
        is_heavy = self._under_way_bytes >= _UNDER_WAY_MAX_BYTES
        return 0 if is_heavy else self._settings.deliveries_max - len(self._under_way)

    @property
    def _is_half_free(self) -> bool:
        return (
            2 * len(self._under_way) < self._settings.deliveries_max
            and 2 * self._under_way_bytes < _UNDER_WAY_MAX_BYTES
        )

    def check_channel(self, shard: int, sender: str, receiver: str) -> None:
        """Raises ``Overloaded`` where too many messages wait between these streams; the shard is the sender's."""
        limit = self._settings.lane_max_messages
        if self._waiting.get(shard, {}).get((sender, receiver), 0) >= limit:
            what = f"the outbox from {sender} to {receiver}"
            raise Overloaded(what, limit=limit, setting="ShardingSettings.lane_max_messages")

    def _due(self, shard: int, at_us: int) -> None:
        # Of a shard that has not been looked at, anything may be due already.
        if at_us < self._next_us.get(shard, 0):
            self._next_us[shard] = at_us
        if at_us < self._wake_us:
            self._wake_at(at_us)

    def _wake_at(self, at_us: int) -> None:
        if self._closed:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._wake_us = at_us
        # The wall clock may be set meanwhile: it is looked at now and then.
        delay_s = min((at_us - self._clock.wall_us()) / 1e6, self._settings.due_poll_s)
        self._timer = self._loop.call_later(max(delay_s, 0.0), self._wake)

    def _wake(self) -> None:
        """Starts reading what is due, unless a read is under way or there is no room."""
        self._timer = None
        self._wake_us = _NEVER_US
        if not self._reading and not self._is_full:
            self._reading = True
            self._region.begin_task(self._read(), "actorkit.courier")

    def _look_around(self) -> None:
        """Looks at all shards, since others may set rows too, as when a refused message is retried."""
        if self._closed:
            return
        if self._failing:
            # A reminder may have been cancelled, or a shard may have moved.
            now_us = self._clock.wall_us()
            self._failing = {key: each for key, each in self._failing.items() if each[1] > now_us}
        for shard in self._next_us:
            self._next_us[shard] = 0
        for shard, waiting in self._waiting.items():
            if len(waiting) >= _LANES_MAX:
                # Short lanes make room: they may have been empty for long.
                self._waiting[shard] = {lane: count for lane, count in waiting.items() if count >= _PAGE_MESSAGES}
        self._wake_at(0)
        self._loop.call_later(self._settings.due_poll_s, self._look_around)

    async def _read(self) -> None:
        """Reads what is due, in pages, for as long as there is room for it under way."""
        next_us = self._next_us
        served: list[int] = []
        try:
            while not self._closed and (room := self._room):
                now_us = self._clock.wall_us()
                served = [shard.number for shard in self._region.served_shards]
                shards = [shard for shard in served if next_us.get(shard, 0) <= now_us]
                if not shards:
                    break
                for shard in shards:
                    # What is decided from now on is noted anew, since the page may not have it.
                    next_us[shard] = _NEVER_US
                self._meanwhile.clear()
                page = await self._journal.read_due(shards, until_us=now_us, limit=room, skip=set(self._under_way))
                for shard in shards:
                    next_us[shard] = min(next_us[shard], page.next_us.get(shard, _NEVER_US))
                for due in page.items:
                    meanwhile = self._meanwhile.get((due.stream, due.name, due.lane))
                    if not self._room:
                        next_us[due.shard] = 0
                    elif meanwhile != "taken":
                        self._take(due, come_since=int(meanwhile == "changed"))
        except JournalError as error:
            _log.warning("courier.nothing_read", why=str(error))
            next_us.clear()
            self._reading = False
            self._wake_at(self._clock.wall_us() + int(self._settings.redelivery_first_s * 1e6))
            return
        self._reading = False
        self._is_full = not self._room
        if not self._is_full:
            # What is due of other shards is for whoever serves them now.
            self._wake_at(min((next_us[shard] for shard in served), default=_NEVER_US))

    # ------------------------------------------------------------------------------------------------------- delivery

    def _take(self, due: Due, come_since: int = 0) -> None:
        """Starts a delivery in the next turn of the loop: its receiver may be the entity that is reporting it now."""
        key = due.stream, due.name, due.lane
        if key in self._under_way or not self._region.shards[due.shard].direct:
            self._due(due.shard, 0)
            return
        self._under_way[key] = come_since
        self._under_way_bytes += _size_bytes(due)
        if not self._taken:
            self._loop.call_soon(self._deliver_taken)
        self._taken.append(due)

    def _deliver_taken(self) -> None:
        taken, self._taken = self._taken, []
        if not self._closed:
            for due in taken:
                self._deliver(due)

    def _deliver(self, due: Due) -> None:
        target = due.name if due.lane else due.stream
        reminder = None if due.lane else _call_of(due)
        if reminder is not None and reminder.target != due.stream:
            # To be reminded of somebody else's command is to send it then.
            self._append(due, settles=_settlement(due), sends=(Sending(reminder.target, due.calls[0][1]),))
            return
        if due.lane and due.stream.startswith(POSTED) and (misfit := self._misfit(due)) is not None:
            # No newer release has sent it, which would be here soon: people have to look at it.
            self._append(due, stream=target, settles=misfit)
            return
        pid, args = PersistenceId.parse(target), (due.stream, None if due.lane else due.name, due.calls)
        call: Call[Any] = Call(self._region, pid, DELIVERY, args, None, self._settings.delivery_deadline_s)
        # What was tried before may still be under way at its receiver.
        call.attempt = 1 + (due.tries > 0)
        self._calls[due.stream, due.name, due.lane] = call
        self._region.begin(call).add_done_callback(partial(self._answered, due))

    def _answered(self, due: Due, future: asyncio.Future[None]) -> None:
        error = None if future.cancelled() else future.exception()
        if self._closed:
            return
        del self._calls[due.stream, due.name, due.lane]
        if error is not None:
            self._put_off(due, error)
            return
        if self._failing:
            self._failing.pop((due.stream, due.name, due.lane), None)
        self.delivered += len(due.calls)
        if due.at_us:
            self.delay_seconds.observe(max(self._clock.wall_us() - due.at_us, 0) / 1e6)
        if not due.lane:
            self._let_go(due, may_have_more=False)
            return
        lane, waiting = (due.stream, due.name), self._waiting.get(due.shard, {})
        left = self._under_way[due.stream, due.name, True]
        counted = waiting.pop(lane, 0)
        if was_cut := _may_have_more(due):
            left = max(left, counted - len(due.calls))
        # Only what is known to wait: of a lane that turns out to be empty nothing is heard again.
        if left and len(waiting) < _LANES_MAX:
            waiting[lane] = left
        may_have_more = was_cut or left > 0
        if may_have_more and due.tries:
            self._append(due, lanes=(Lane(due.name, self._clock.wall_us(), 0),))
        else:
            self._let_go(due, may_have_more=may_have_more)

    def _put_off(self, due: Due, error: BaseException) -> None:
        """Schedules another try of a failed delivery, after a longer wait each time."""
        self.failed += 1
        reminder = None if due.lane else _call_of(due)
        tries = due.tries + 1 if due.lane else _TRIES_OF_UNREADABLE if reminder is None else reminder.tries + 1
        settings = self._settings
        # Whoever fails will mostly fail again; whoever was not there may be back at any moment.
        away_s = min(settings.due_poll_s, _AWAY_MAX_S)
        longest_s = settings.redelivery_max_s if isinstance(error, HandlerFailed) else away_s
        delay_s = backoff_s(tries, settings.redelivery_first_s, longest_s)
        at_us = self._clock.wall_us() + int(delay_s * 1e6)
        if (key := (due.stream, due.name, due.lane)) in self._failing or len(self._failing) < _FAILING_MAX:
            self._failing[key] = due.shard, at_us + int(2 * settings.delivery_deadline_s * 1e6)
        _log.warning("courier.not_delivered", what=str(due.name), sender=due.stream, why=str(error), again_in_s=delay_s)
        if (watch := stall_watch(self._loop)) is not None:
            what = f"message from {due.stream} to {due.name}" if due.lane else f"reminder {due.name!r} of {due.stream}"
            watch.failed(what, tries, str(error))
        if due.lane:
            lane, waiting = (due.stream, due.name), self._waiting.setdefault(due.shard, {})
            if lane in waiting or len(waiting) < _LANES_MAX:
                waiting[lane] = max(waiting.get(lane, 0), len(due.calls))
            self._append(due, lanes=(Lane(due.name, at_us, tries),))
        else:
            again = due.calls[0][1]
            if reminder is not None:
                again = encode_stored_call(msgspec.structs.replace(reminder, tries=tries))
            self._append(due, settles=_settlement(due), reminders=(Reminder(due.name, at_us, again),))

    def _misfit(self, due: Due) -> Settlement | None:
        """Returns the refusal of the first of these messages that nothing in this program fits, if there is one."""
        for each in due.calls:
            try:
                pid = PersistenceId.checked(*PersistenceId.parse(due.name))
                delivery: Call[Any] = Call(NOWHERE, pid, DELIVERY, (due.stream, None, (each,)))
                list(delivered(delivery, self._region.known(pid.type)))
            except ActorkitError as error:
                return Settlement(due.stream, each[0], None, encode_rejection(b"", Rejected(str(error))))
        return None

    def _append(self, due: Due, stream: str = "", **what: Any) -> None:
        """Changes what the journal has of this, under the fence of its shard."""
        shard = self._region.shards[due.shard]
        now_us = self._clock.wall_us()
        # A message creates a record, and every record needs a stamp: a shard's next owner reads only the last one.
        metadata = metadata_of("", "", NO_TRACE, self._region.stamps.next(now_us)) if "sends" in what else b""
        append = Append(due.shard, shard.epoch, stream or due.stream, ANY, (), now_us, metadata, **what)
        try:
            self._writer.submit(append, partial(self._changed, due, append))
        except (JournalError, Overloaded) as error:
            self._changed(due, append, error)

    def _changed(self, due: Due, append: Append, result: object) -> None:
        """Ends a delivery: at once if the journal has stored its outcome, else after a pause."""
        if type(result) is Appended:
            self._let_go(due, may_have_more=due.lane and _may_have_more(due))
            self.decided(append, result)
        else:
            # It is still due, unless somebody else has the shard: it would be tried again at once.
            self._loop.call_later(self._settings.redelivery_first_s, partial(self._let_go, due, may_have_more=True))

    def _let_go(self, due: Due, *, may_have_more: bool) -> None:
        """Frees the room of a delivery that has ended, and reads on if more may be due."""
        if self._under_way.pop((due.stream, due.name, due.lane), 0) or may_have_more:
            self._due(due.shard, 0)
        self._under_way_bytes -= _size_bytes(due)
        if self._is_full and self._is_half_free:
            self._is_full = False
            self._wake_at(0)


def _call_of(due: Due) -> StoredCall | None:
    """Returns the call that a reminder is for; ``None``: this program cannot read it, and its entity will say so."""
    try:
        return decode_stored_call(due.calls[0][1])
    except UNDECODABLE:
        return None


def _settlement(due: Due) -> Settlement:
    return Settlement(due.stream, due.at_us, due.name)


def _may_have_more(due: Due) -> bool:
    """True if these may not be all messages of the lane."""
    return len(due.calls) >= _PAGE_MESSAGES or _size_bytes(due) >= _PAGE_BYTES


def _size_bytes(due: Due) -> int:
    size_bytes = 0
    for _, call in due.calls:
        size_bytes += len(call)
    return size_bytes
