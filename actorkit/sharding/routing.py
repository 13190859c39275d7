"""Routing: how calls find the owner of their shard, in order, wherever it moves.

One ``Routing`` stands behind the region of each node. It knows the owner of each shard and its tenure (see
``messages``), since each owner says so to everybody and in the store. Calls are held back while nobody owns their
shard, or its owner cannot be reached. They go out stamped with the tenure; an owner that has none of it (any more)
returns them.

**Order.** The calls of one entity go out in the order of their ``order`` numbers. While some are out at one owner,
later ones follow at once to the same owner under the same tenure; otherwise, and as soon as one has come back, they are
held back until every one that is out has been answered, has come back, or its connection is lost. Then all go on
together, in order. So whatever an owner runs, it runs in order, and it needs no memory of its callers. Calls of other
entities do not wait for that: what is held back is the *pipeline* of one entity. It exists only while it has calls, so
memory is bounded by the number of calls.

**Once.** A call whose connection was lost may have been run, and so may one that came back marked so: it goes out again
as a further attempt, which makes the owner look it up by its command id. (Queries go out again as they are.) Each
sending has a number of its own: an answer to an earlier sending is not taken for one to the present one, because what
that one did may not count any more, and the present one may yet be run.

How the shell uses it: nodes are remoting addresses, ``now`` is the loop's time. After every input it carries out what
``poll`` gives, in order, before it does anything else, and it calls ``tick`` when ``wake_s`` has come.

=============================  =======================================================================================
a caller's call comes in       ``submit``; not needed where the shard is owned here and its entity has none of the
                               ``pipelines``: such a call may be delivered at once
``RemoteReply`` from a node    ``answered``: gives the call that is to be ended, or ``None`` for an old answer
it could not be sent           ``answered``, too
``RemoteReturn`` from a node   ``returned``
``ShardsOwned``, or the store  ``told``
connection made                ``connected``
connection lost, unreachable   ``disconnected``, before anything of a later connection is handled
members changed                ``members``, with the addresses of all who live
``Handoffs`` says ``Serve``    ``acquired``
it says ``Evict``              ``released``, and then ``submit`` again for all calls of local callers that have no
                               answer, with the ``order`` that they had
=============================  =======================================================================================

Calls that came in from other nodes never get here: they are answered, or returned to their senders. Remoting keeps
messages between two nodes in order, and nothing of an old connection arrives after something of a newer one.

Pure: time comes in, effects go out.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeAlias

from actorkit.clock import Randomness
from actorkit.errors import CallError, Overloaded, Unavailable
from actorkit.ids import PersistenceId
from actorkit.persistence.calls import Call
from actorkit.sharding.settings import ShardingSettings

__all__ = ["Deliver", "Effect", "Fail", "ReadOwners", "Routing", "SendCall"]

_TRY_EVERY_S: Final = 0.25
"""The interval at which held calls are tried again, besides the inputs that let them go on."""
_PURGE_EVERY_S: Final = 0.1
"""The least time between two searches for ended calls, each of which looks at all that are held back."""
_NUMBER_BYTES: Final = 6
_NO_OWNERS: Final = "no node of the cluster owns shards, as all have owns=False: start one that does"
_by_order = attrgetter("order")


class SendCall(NamedTuple):
    """Send the call to that node, with the time that remains. Until it is answered nobody knows whether it was run."""

    node: str
    call: Call[Any]
    number: int
    shard: int
    tenure: int


class Deliver(NamedTuple):
    """Deliver the call to its entity, which is here. Routing has nothing more to do with it."""

    call: Call[Any]


class Fail(NamedTuple):
    """End the call: it was not sent. (After an earlier attempt its outcome is unknown all the same.)"""

    call: Call[Any]
    error: CallError


class ReadOwners(NamedTuple):
    """Look in the store who owns what: somebody waits for it."""


Effect: TypeAlias = SendCall | Deliver | Fail | ReadOwners


class _Pipeline:
    """The calls of one entity that are on their way."""

    __slots__ = ("held", "node", "out", "pid", "shard", "tenure")

    def __init__(self, pid: PersistenceId, shard: int) -> None:
        self.pid = pid
        self.shard = shard
        self.node = ""
        self.tenure = 0
        self.out = 0
        """The number of calls that are out, at ``node`` under ``tenure``."""
        self.held: list[Call[Any]] = []


class _ShardRoute:
    """The owner of a shard, as far as is known, and the calls that are held back."""

    __slots__ = ("held", "here", "owner", "pipelines", "refuses", "tenure")

    def __init__(self) -> None:
        self.here = False
        """True if this node owns the shard, whatever others say."""
        self.owner: str | None = None
        """The node that has said last that it owns the shard; ``None``: it is gone."""
        self.tenure = 0
        """The newest tenure that an owner has announced."""
        self.refuses = False
        """True if the owner has returned a call of its own tenure, as one that stops does: it is tried again later."""
        self.pipelines: dict[PersistenceId, _Pipeline] = {}
        """The pipelines that hold calls back."""
        self.held = 0


class Routing:
    """The sender's side of one region."""

    def __init__(self, node: str, shards: int, *, settings: ShardingSettings, randomness: Randomness) -> None:
        self._node = node
        self._settings = settings
        self._shards = [_ShardRoute() for _ in range(shards)]
        self._connected: set[str] = set()
        self._has_owners = True
        """False if no living member may own shards."""
        self.pipelines: dict[PersistenceId, _Pipeline] = {}
        """The pipeline of each entity with calls on their way, which a new one must not overtake."""
        self._out: dict[str, dict[int, Call[Any]]] = {}
        """The calls that are out, by node and number, in the order of sending."""
        # A node that was started again must not take answers to its predecessor for its own.
        self._numbers = int.from_bytes(randomness.token(_NUMBER_BYTES), "big")
        self._count = 0
        self._held = 0
        self._try_at_s = 0.0
        self._purge_at_s = float("-inf")
        self._effects: list[Effect] = []

    # --------------------------------------------------------------------------------------------------------- facts

    @property
    def count(self) -> int:
        """The number of calls that are held back or out. At most ``calls_max``."""
        return self._count

    def owner(self, number: int) -> str | None:
        """The other node to which calls of the shard go now."""
        shard = self._shards[number]
        return None if shard.here else self._way(shard)

    @property
    def wake_s(self) -> float | None:
        """The time when ``tick`` is due; ``None``: not before another input."""
        return self._try_at_s if self._held else None

    def poll(self) -> list[Effect]:
        """Returns what is to be done now, in this order."""
        effects, self._effects = self._effects, []
        return effects

    # --------------------------------------------------------------------------------------------------------- calls

    def submit(self, now: float, call: Call[Any], number: int) -> None:
        """Routes a call to its entity, which is in the shard of that number."""
        shard, pipeline = self._shards[number], self.pipelines.get(call.pid)
        if shard.here and pipeline is None:
            self._effects.append(Deliver(call))
            return
        settings = self._settings
        full = self._count >= settings.calls_max or shard.held >= settings.buffer_max_calls
        if full and not self._makes_room(now, call, number):
            return
        pipeline = self.pipelines.get(call.pid)
        if pipeline is None:
            pipeline = self.pipelines[call.pid] = _Pipeline(call.pid, number)
        self._count += 1
        owner = self._way(shard)
        if owner is None or owner == self._node or not self._may_follow(pipeline, owner, shard.tenure):
            self._hold(now, pipeline, call)
        else:
            self._send(pipeline, call, owner, shard.tenure)

    def answered(self, node: str, number: int) -> Call[Any] | None:
        """Takes a node's answer to a sending, and returns the call that it ends; ``None`` for an old answer."""
        call = self._out.get(node, {}).pop(number, None)
        if call is not None:
            pipeline = self.pipelines[call.pid]
            self._count -= 1
            pipeline.out -= 1
            self._go_on(pipeline)
        return call

    def returned(self, now: float, node: str, numbers: Iterable[int], acted: Collection[int] = ()) -> None:
        """Takes back the calls that a node has returned in a ``RemoteReturn``."""
        out = self._out.get(node, {})
        pipelines: dict[_Pipeline, None] = {}
        for number in numbers:
            call = out.pop(number, None)
            if call is not None:
                pipeline = self._take_back(now, call, again=number in acted)
                pipelines[pipeline] = None
                shard = self._shards[pipeline.shard]
                shard.refuses |= (shard.owner, shard.tenure) == (node, pipeline.tenure)
        # All have been taken back before any goes on.
        for pipeline in pipelines:
            self._go_on(pipeline)

    def give_up(self) -> list[Call[Any]]:
        """Takes out and returns the calls that are held back, when the region stops."""
        held: list[Call[Any]] = []
        for shard in self._shards:
            for pipeline in shard.pipelines.values():
                held += pipeline.held
                pipeline.held = []
                self._forget_empty(pipeline)
            shard.pipelines, shard.held = {}, 0
        self._count -= len(held)
        self._held = 0
        return sorted(held, key=_by_order)

    # -------------------------------------------------------------------------------------------------------- owners

    def told(self, node: str, shards: Iterable[tuple[int, int]]) -> None:
        """Notes that a node owns these shards, each since that tenure; ignores tenures older than the known one."""
        for number, tenure in shards:
            if number >= len(self._shards):
                continue
            shard = self._shards[number]
            if tenure > shard.tenure or (tenure == shard.tenure and shard.owner is None):
                shard.owner, shard.tenure, shard.refuses = node, tenure, False
                self._all_go_on(shard)

    def acquired(self, number: int, tenure: int) -> None:
        """Notes that the shard is owned here, and delivers the calls held back for it."""
        shard = self._shards[number]
        shard.here = True
        shard.owner, shard.tenure, shard.refuses = self._node, max(tenure, shard.tenure), False
        self._all_go_on(shard)

    def released(self, number: int) -> None:
        """Notes that the shard is not owned here any more."""
        shard = self._shards[number]
        shard.here = False
        if shard.owner == self._node:
            shard.owner = None

    def connected(self, node: str) -> None:
        """Notes a connection to the node, and sends the calls held back for it."""
        self._connected.add(node)
        for shard in self._shards:
            if shard.owner == node and shard.held:
                self._all_go_on(shard)

    def disconnected(self, now: float, node: str) -> None:
        """Takes back the calls that are out at a disconnected node: they go out again, as a further attempt.

        There is no connection to ourselves; that none can be made says nothing.
        """
        if node == self._node:
            return
        self._connected.discard(node)
        pipelines = {self._take_back(now, call, again=True): None for call in self._out.pop(node, {}).values()}
        for pipeline in pipelines:
            self._go_on(pipeline)

    def members(self, now: float, addresses: Collection[str], *, has_owners: bool) -> None:
        """Takes the addresses of all living members, leaving ones included, and whether any of them may own shards.

        What is out at somebody who is no member any more is as good as lost.
        """
        self._has_owners = has_owners
        for shard in self._shards:
            if shard.owner not in addresses and not shard.here:
                shard.owner = None
        for node in sorted(self._out.keys() - addresses):
            connected = node in self._connected
            self.disconnected(now, node)
            if connected:
                # Its next life may be there already.
                self._connected.add(node)

    def tick(self, now: float) -> None:
        """Tries what is held back."""
        self._try_at_s = now + _TRY_EVERY_S
        for shard in self._shards:
            if shard.held:
                shard.refuses = False
                self._purge(shard)
                self._all_go_on(shard)
                if not self._has_owners:
                    self._say_why(now, shard)
        if self._held:
            self._effects.append(ReadOwners())

    # -------------------------------------------------------------------------------------------------------- inside

    def _way(self, shard: _ShardRoute) -> str | None:
        """Returns the node to which calls of the shard can go now, if any."""
        if shard.here:
            return self._node
        return shard.owner if shard.owner in self._connected and not shard.refuses else None

    def _may_follow(self, pipeline: _Pipeline, owner: str, tenure: int) -> bool:
        """True if a call may go to the owner at once, without overtaking those that are on their way already."""
        return not pipeline.held and (not pipeline.out or (pipeline.node == owner and pipeline.tenure == tenure))

    def _send(self, pipeline: _Pipeline, call: Call[Any], node: str, tenure: int) -> None:
        number = self._numbers = self._numbers + 1
        out = self._out.get(node)
        if out is None:
            out = self._out[node] = {}
        out[number] = call
        pipeline.out += 1
        pipeline.node = node
        pipeline.tenure = tenure
        self._effects.append(SendCall(node, call, number, pipeline.shard, tenure))

    def _hold(self, now: float, pipeline: _Pipeline, call: Call[Any]) -> None:
        shard = self._shards[pipeline.shard]
        pipeline.held.append(call)
        shard.pipelines[pipeline.pid] = pipeline
        shard.held += 1
        if not self._held:
            self._try_at_s = now + _TRY_EVERY_S
        self._held += 1

    def _take_back(self, now: float, call: Call[Any], *, again: bool) -> _Pipeline:
        """Takes back a call that was out, and holds it unless it has ended."""
        pipeline = self.pipelines[call.pid]
        pipeline.out -= 1
        if call.queue_again(executed_perhaps=again):
            self._hold(now, pipeline, call)
        else:
            self._count -= 1
        return pipeline

    def _all_go_on(self, shard: _ShardRoute) -> None:
        for pipeline in list(shard.pipelines.values()):
            self._go_on(pipeline)

    def _go_on(self, pipeline: _Pipeline) -> None:
        """Sends on what a pipeline holds back, if it may go; a pipeline without calls is forgotten."""
        if pipeline.out:
            return
        shard = self._shards[pipeline.shard]
        owner = self._way(shard)
        if pipeline.held and owner is not None:
            held, pipeline.held = pipeline.held, []
            del shard.pipelines[pipeline.pid]
            shard.held -= len(held)
            self._held -= len(held)
            held.sort(key=_by_order)
            for call in held:
                if call.has_ended:
                    self._count -= 1
                elif owner == self._node:
                    self._count -= 1
                    self._effects.append(Deliver(call))
                else:
                    self._send(pipeline, call, owner, shard.tenure)
        self._forget_empty(pipeline)

    def _forget_empty(self, pipeline: _Pipeline) -> None:
        if not pipeline.held and not pipeline.out:
            self.pipelines.pop(pipeline.pid, None)

    def _say_why(self, now: float, shard: _ShardRoute) -> None:
        """Ends the calls that have no time left for another try: their deadline would not say what is wrong."""
        for pipeline in shard.pipelines.values():
            for call in pipeline.held:
                if call.deadline <= now + _TRY_EVERY_S:
                    self._effects.append(Fail(call, Unavailable(str(call.pid), _NO_OWNERS)))

    def _makes_room(self, now: float, call: Call[Any], number: int) -> bool:
        """Makes room by dropping calls that have ended. Where that does not help, fails this one and returns false."""
        if now >= self._purge_at_s:
            self._purge_at_s = now + _PURGE_EVERY_S
            for shard in self._shards:
                self._purge(shard)
        limit = self._settings.buffer_max_calls
        full = f"the buffer of shard {number}"
        if self._shards[number].held < limit:
            limit = self._settings.calls_max
            full = f"what {self._node or 'this node'} has waiting for other nodes"
            if self._count < limit:
                return True
        self._effects.append(Fail(call, Overloaded(full, limit=limit)))
        return False

    def _purge(self, shard: _ShardRoute) -> None:
        """Forgets calls that have ended while they were held back."""
        for pipeline in list(shard.pipelines.values()):
            living = [call for call in pipeline.held if not call.has_ended]
            gone = len(pipeline.held) - len(living)
            pipeline.held = living
            shard.held -= gone
            self._held -= gone
            self._count -= gone
            if not living:
                del shard.pipelines[pipeline.pid]
                self._forget_empty(pipeline)
