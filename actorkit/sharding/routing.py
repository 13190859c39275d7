"""Routing: how calls find the owner of their shard, in order, wherever it moves.

Each owner says to everybody, and in the store, which shards it has under which tenure (see ``messages``). Calls go out
stamped with that tenure; an owner that has another one by then returns them. They wait while nobody owns their shard,
its owner cannot be reached, or it is owned here and its entities take no calls.

**Order.** The calls of one shard go on in the order of their ``order`` numbers. While some are out at one owner, later
ones follow at once to the same owner under the same tenure; otherwise, and as soon as one has come back, they wait
until every one that is out has been answered, has come back, has ended, or its connection is lost. So whatever an owner
runs, it runs in order, and it needs no memory of its callers. The wait is short, since a tenure ends only when all of
its calls are answered or returned, or its node is no member any more; where a link falls silent just then, it lasts
until remoting gives that up. A shard that has come here is closed meanwhile to the calls of other nodes, too.

**Once.** A call whose connection was lost may have been run, and so may one that came back marked so: it goes out again
as a further attempt, which makes the owner look it up by its command id. (Queries go out again as they are.) Each
sending has a number of its own: an answer to an earlier sending is not taken for one to the present one, because what
that one did may not count any more, and the present one may yet be run.

Nodes are remoting addresses. Remoting keeps messages between two nodes in order, and says that a connection is lost
before anything of a later one arrives. Pure: after every input, the shell carries out what ``poll`` gives, in order.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

import msgspec

from actorkit._util.clock import Randomness
from actorkit.errors import CallError, Overloaded, Unavailable
from actorkit.persistence.calls import Call
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

__all__ = ["TICK_S", "Dispatch", "Routing", "Shed"]

TICK_S: Final = 0.25
"""The interval at which ``tick`` is called while calls wait."""
_NUMBER_BYTES: Final = 6
_NO_OWNERS: Final = (
    "no node of the cluster owns shards: the nodes are down, or none was started on this journal. Clients and other "
    "members that only make calls do not count. Start a node"
)
_by_order = attrgetter("order")


class Dispatch(msgspec.Struct, frozen=True):
    """Send the call to that node, under that tenure and number; without a node, deliver it to its entity here."""

    call: Call[Any]
    shard: Shard
    node: str | None = None
    tenure: int = 0
    number: int = 0


class Shed(msgspec.Struct, frozen=True):
    """End the call: it was not sent. (After an earlier attempt its outcome is unknown all the same.)"""

    call: Call[Any]
    error: CallError


def _may_follow(shard: Shard, node: str | None) -> bool:
    """True if a call to ``node`` cannot overtake the shard's calls that are out."""
    return not shard.out or shard.out_to == (node, shard.owner_tenure)


class Routing:
    """The calls of one region that are not with their entities."""

    def __init__(self, shards: Sequence[Shard], *, settings: ShardingSettings, randomness: Randomness) -> None:
        self._shards = shards
        self._settings = settings
        self._connected: set[str] = set()
        self._has_owners = True
        self._out: defaultdict[str, dict[int, Dispatch]] = defaultdict(dict)
        """The calls that are out, by node and number, in the order of sending."""
        # A node that was started again must not take answers to its predecessor for its own.
        self._number = int.from_bytes(randomness.token(_NUMBER_BYTES), "big")
        self.effects: list[Dispatch | Shed] = []
        """The calls to send, deliver or fail next. ``poll`` takes them out."""
        self.waiting = 0
        """The number of calls that wait."""
        self.out = 0
        """The number of calls that are out. With those that wait, at most ``calls_max``."""

    def owner(self, shard: Shard) -> str | None:
        """The other node to which calls of the shard can go now, if any."""
        return shard.owner if not shard.epoch and shard.owner in self._connected and not shard.refuses else None

    def poll(self) -> list[Dispatch | Shed]:
        """Returns what is to be done now, in this order."""
        effects, self.effects = self.effects, []
        return effects

    # --------------------------------------------------------------------------------------------------------- calls

    def submit(self, shard: Shard, call: Call[Any]) -> None:
        """Routes a call to its entity, which is in that shard."""
        settings = self._settings
        if shard.waiting and shard.waiting[0].has_ended:
            # Those whose deadline has passed only take up room, and the oldest pass first.
            self._wait(shard, self.take_waiting(shard))
        if shard.direct and not shard.out:
            self.effects.append(Dispatch(call, shard))
        elif len(shard.waiting) >= settings.buffer_max_calls:
            what = f"the call buffer of shard {shard.number}"
            full = Overloaded(what, limit=settings.buffer_max_calls, setting="ShardingSettings.buffer_max_calls")
            self.effects.append(Shed(call, full))
        elif self.waiting + self.out >= settings.calls_max:
            what = "the queue of calls that wait for shards or other nodes"
            full = Overloaded(what, limit=settings.calls_max, setting="ShardingSettings.calls_max")
            self.effects.append(Shed(call, full))
        elif not shard.waiting and (node := self.owner(shard)) is not None and _may_follow(shard, node):
            self._dispatch(call, shard, node)
        else:
            self._wait(shard, [call])
            self.resume(shard)

    def _wait(self, shard: Shard, calls: list[Call[Any]]) -> None:
        shard.waiting += calls
        self.waiting += len(calls)

    def take_waiting(self, shard: Shard) -> list[Call[Any]]:
        """Takes out the calls that wait for the shard, in order, and forgets those that have ended."""
        calls, shard.waiting = shard.waiting, []
        self.waiting -= len(calls)
        return sorted([call for call in calls if not call.has_ended], key=_by_order)

    def resume(self, shard: Shard) -> None:
        """Lets what waits for the shard go on, if it may; called too when the shard was acquired."""
        node = self.owner(shard)
        if shard.waiting and (node is not None or shard.direct) and _may_follow(shard, node):
            for call in self.take_waiting(shard):
                self._dispatch(call, shard, node)

    def _dispatch(self, call: Call[Any], shard: Shard, node: str | None) -> None:
        number = self._number = self._number + 1
        dispatch = Dispatch(call, shard, node, shard.owner_tenure, number)
        self.effects.append(dispatch)
        if node is not None:
            self._out[node][number] = dispatch
            shard.out, shard.out_to = shard.out + 1, (node, shard.owner_tenure)
            self.out += 1

    def answered(self, node: str, number: int) -> Call[Any] | None:
        """Ends a sending that was answered or could not be made, and returns its call; ``None`` for an old answer."""
        sent = self._take_out(node, number)
        if sent is None:
            return None
        if sent.shard.waiting:
            self.resume(sent.shard)
        return sent.call

    def returned(self, node: str, numbers: Iterable[int], acted: Collection[int]) -> None:
        """Takes back the calls that a node has returned, of which some may have ``acted``."""
        for sent in self._take_back(node, numbers, acted):
            shard = sent.shard
            shard.refuses |= (shard.owner, shard.owner_tenure) == (node, sent.tenure)
            self.resume(shard)

    def _take_back(self, node: str, numbers: Iterable[int], acted: Collection[int]) -> list[Dispatch]:
        back = [sent for number in numbers if (sent := self._take_out(node, number)) is not None]
        for sent in back:
            sent.shard.out_to = None
            if sent.call.queue_again(executed_perhaps=sent.number in acted):
                self._wait(sent.shard, [sent.call])
        return back

    def _take_out(self, node: str, number: int) -> Dispatch | None:
        sent = self._out[node].pop(number, None) if node in self._out else None
        if sent is not None:
            sent.shard.out -= 1
            self.out -= 1
        return sent

    def tick(self, now: float) -> None:
        """Forgets calls that have ended, and tries those that wait again."""
        for node, out in self._out.items():
            for number in [number for number, sent in out.items() if sent.call.has_ended]:
                # No answer may ever come, and the shard's other calls would wait for it.
                self._take_out(node, number)
        for shard in self._shards:
            shard.refuses = False
            for call in self.take_waiting(shard):
                if not self._has_owners and call.deadline <= now + TICK_S:
                    # Its deadline would not say what is wrong.
                    self.effects.append(Shed(call, Unavailable(str(call.pid), _NO_OWNERS)))
                else:
                    self._wait(shard, [call])
            self.resume(shard)

    # -------------------------------------------------------------------------------------------------------- owners

    def note_owner(self, node: str, tenures: Mapping[int, int]) -> None:
        """Notes that a node owns these shards, each under that tenure; ignores tenures older than the known one."""
        for shard in (self._shards[number] for number in tenures if number < len(self._shards)):
            tenure = tenures[shard.number]
            if tenure > shard.owner_tenure or (tenure == shard.owner_tenure and shard.owner is None):
                shard.owner, shard.owner_tenure, shard.refuses = node, tenure, False
                self.resume(shard)

    def connected(self, node: str) -> None:
        """Notes a connection to the node, and sends the calls that have waited for it."""
        self._connected.add(node)
        for shard in self._shards:
            self.resume(shard)

    def disconnected(self, node: str) -> None:
        """Takes back the calls that are out at a disconnected node: they go out again, as a further attempt."""
        self._connected.discard(node)
        self._give_up(node)

    def members(self, addresses: Collection[str], *, has_owners: bool) -> None:
        """Takes the addresses of all living members, leaving ones included, and whether any of them may own shards.

        What is out at somebody who is no member any more is as good as lost.
        """
        self._has_owners = has_owners
        for shard in self._shards:
            if shard.owner not in addresses:
                shard.owner = None
        for node in sorted(self._out.keys() - addresses):
            self._give_up(node)

    def _give_up(self, node: str) -> None:
        numbers = dict.fromkeys(self._out.get(node, ()))
        back = self._take_back(node, numbers, numbers)
        self._out.pop(node, None)
        for sent in back:
            self.resume(sent.shard)
