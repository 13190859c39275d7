"""A cluster as discrete events: membership, routing and hand-offs of several nodes, with all around them modelled.

Around the three cores are a store with members and a fenced log, connections that keep order and break, entities that
decide at once and wait for the store, nodes that crash, pause, come and go, and placements that differ. One seed gives
one run; no asyncio, no real time. The shells' part is played as ``LeaseKeeper``, ``Router`` and ``Region`` do it.
"""

import heapq
from collections import Counter, deque
from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any

import msgspec

from actorkit._base.ids import NodeId
from actorkit.cluster.cluster import MembersChanged
from actorkit.cluster.member import Status
from actorkit.cluster.membership import Heartbeat, Membership
from actorkit.cluster.settings import ClusterSettings
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.records import Acquired, Held, Presence
from actorkit.persistence.kinds import COMMAND
from actorkit.sharding.handoff import Handoffs
from actorkit.sharding.messages import RemoteReply, RemoteReturn, ShardGivenUp, ShardsOwned
from actorkit.sharding.placement import place
from actorkit.sharding.routing import TICK_S, Dispatch, Routing, Shed
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

__all__ = ["Call", "Model", "Node"]

SHARDS = 8
_MEMBERSHIP = ClusterSettings()


def now(coroutine: Any) -> Any:
    """The result of a coroutine of the memory journal, which never waits."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        return done.value
    raise AssertionError("it has waited")


class Call:
    """A call of one sender, and how it ended."""

    __slots__ = ("attempt", "began_s", "deadline_s", "ended_s", "entity", "id", "node", "order", "outcome", "query",
                 "sender", "sendings", "shard", "state")  # fmt: skip
    handler = SimpleNamespace(kind=COMMAND)

    def __init__(self, id: int, node: Node, sender: str, entity: int, query: bool, deadline_s: float) -> None:
        self.id = id
        self.node = node
        self.sender = sender
        self.entity = entity
        self.shard = entity % SHARDS
        self.query = query
        self.order = 0
        self.attempt = 1
        self.sendings = 0
        self.began_s = node.model.now
        self.deadline_s = self.began_s + deadline_s
        self.ended_s: float | None = None
        self.outcome = ""
        self.state = "queued"

    @property
    def has_ended(self) -> bool:
        return self.ended_s is not None

    def queue_again(self, *, executed_perhaps: bool = False) -> bool:
        """As a real one has it."""
        if self.has_ended:
            return False
        self.state = "queued"
        self.attempt += executed_perhaps and not self.query
        return True

    def __repr__(self) -> str:
        return f"call {self.id} of {self.sender} to {self.entity}: {self.outcome or self.state}"


class Wire(msgspec.Struct, frozen=True):
    """What the model needs of a ``RemoteCall``."""

    number: int
    tenure: int
    call: Call
    attempt: int
    remaining_s: float


class Item:
    """A call at its entity, from here (``peer`` is empty) or from another node."""

    __slots__ = ("attempt", "call", "deadline_s", "has_ended", "is_true", "number", "order", "peer")
    handler = Call.handler

    def __init__(self, call: Call, attempt: int, peer: str, number: int, deadline_s: float, order: int) -> None:
        self.call = call
        self.order = order
        self.has_ended = False
        """True if it was withdrawn, since its connection is lost."""
        self.attempt = attempt
        self.peer = peer
        self.number = number
        self.deadline_s = deadline_s
        self.is_true = False
        """What it has decided is stored."""


class Entity:
    """One activation of an entity."""

    __slots__ = ("doubts", "ended", "gate", "left", "looks_up", "number", "sequence", "waiting")

    def __init__(self, number: int, waiting: deque[Item], left: list[Item]) -> None:
        self.number = number
        self.waiting: deque[Item] | None = waiting
        """What is to be handled once the store has said something; ``None``: calls are handled at once."""
        self.left = left
        """What the activation before has handled and not answered."""
        self.gate: deque[Item] = deque()
        """What was handled and is not answered."""
        self.sequence = 0
        self.looks_up = False
        """The first call that waits may have been handled before: the store is asked once the gate is empty."""
        self.doubts = False
        """It is read once the epoch of its shard has been raised."""
        self.ended = False


class Store:
    """Members and their shards, and one log for each entity; what an append under an old epoch brings is refused."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self.inner = MemoryJournal()
        now(self.inner.open(SHARDS))
        self.logs: dict[int, list[Call]] = {}

    def latency_s(self) -> float:
        rng = self._model.rng
        return rng.uniform(0.001, 0.01) if rng.random() > 0.02 * self._model.roughness else rng.uniform(0.01, 0.8)

    def epoch(self, shard: int) -> int:
        [status] = now(self.inner.status([shard]))
        return int(status.epoch)

    def append(self, call: Call, epoch: int, expected: int) -> bool:
        log = self.logs.setdefault(call.entity, [])
        if self.epoch(call.shard) != epoch or len(log) != expected:
            return False
        log.append(call)
        return True


class Link:
    """The connection of two nodes: in order both ways, and once it breaks, each side is told in its own time."""

    def __init__(self, model: Model, ends: tuple[str, str]) -> None:
        self._model = model
        self._ends = ends
        self._life = 0
        self._up = True
        self._told: set[str] = set()
        self.unaware: set[str] = set()
        """Nodes that have been told of a break, and pause."""
        self._arrives_s = dict.fromkeys(ends, 0.0)
        slowest_s = 0.002 if not model.roughness else model.rng.choice((0.002, 0.002, 0.01, 0.2))
        self._delay_max_s = {end: slowest_s * model.rng.random() for end in ends}
        self._transit: dict[str, deque[tuple[str, Any]]] = {end: deque() for end in ends}
        self._outbox: dict[str, list[Any]] = {end: [] for end in ends}
        model.after(0.001, self._tell_connected)

    def _tell_connected(self) -> None:
        """A connection was made."""
        for end in self._ends:
            node = self._model.nodes.get(end)
            if node is not None and self._up:
                node.soon(node.connected, self._ends[self._ends[0] == end])

    def send(self, source: str, target: str, message: Any) -> None:
        if source in self.unaware:
            # What is sent before one knows of the break belongs to the connection that is broken.
            return
        if source in self._told:
            self._outbox[source].append(message)
        elif self._up:
            self._transmit(source, target, message)

    def _transmit(self, source: str, target: str, message: Any) -> None:
        model = self._model
        at_s = max(self._arrives_s[target], model.now + 0.0002 + model.rng.uniform(0.0, self._delay_max_s[target]))
        self._arrives_s[target] = at_s
        self._transit[target].append((source, message))
        model.at(at_s, self._arrive, self._life, target)

    def _arrive(self, life: int, target: str) -> None:
        """The next one of those on their way. When the connection has broken they may still arrive, even late, until
        the receiver is told."""
        model = self._model
        if life != self._life or target in self._told:
            return
        if not self._up and model.rng.random() < 0.5:
            model.after(model.rng.uniform(0.0, 1.0), self._arrive, life, target)
            return
        source, message = self._transit[target].popleft()
        node = model.nodes.get(target)
        if node is not None:
            node.soon(node.receive, source, message)

    def break_now(self, soon: bool = False) -> None:
        if not self._up:
            return
        self._up = False
        rng = self._model.rng
        for end in self._ends:
            within_s = 0.001 if soon else rng.uniform(0.0, rng.choice((0.02, 1.5, 5.0)))
            self._model.at(self._model.now + within_s, self._tell, self._life, end)

    def _tell(self, life: int, end: str) -> None:
        self._told.add(end)
        other = self._ends[self._ends[0] == end]
        node = self._model.nodes.get(end)
        if node is not None:
            self.unaware.add(end)
            node.soon(node.disconnected, other)
        if len(self._told) == 2:
            self._model.at(self._model.now + self._model.rng.uniform(0.001, 0.3), self._reconnect)

    def _reconnect(self) -> None:
        if any(end not in self._model.nodes for end in self._ends):
            for end in self._ends:
                self._outbox[end] = []
            self._model.at(self._model.now + 0.1, self._reconnect)
            return
        self._life += 1
        self._up = True
        self._told = set()
        for end in self._ends:
            self._transit[end].clear()
        self._tell_connected()
        for end in self._ends:
            other = self._ends[self._ends[0] == end]
            waiting, self._outbox[end] = self._outbox[end], []
            self._arrives_s[end] = self._model.now
            for message in waiting:
                self._transmit(end, other, message)


class Node:
    """One life of one node: the shell around the two cores."""

    def __init__(self, model: Model, name: str) -> None:
        self.model = model
        self.name = name
        self._connected: set[str] = set()
        self.membership = self._born()
        self._announcing = False
        self._told: dict[str, dict[int, int]] = {}
        self._served: dict[int, int] = {}
        self._resting: frozenset[str] = frozenset()
        self._resting_number = 0
        self._paused = 0
        self._backlog: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self.leaving = False
        self.gone = False
        self.shards = [Shard(number, lambda: True, self._acquire_soon, lambda: 0.0) for number in range(SHARDS)]
        self.routing = model.routing_type(self.shards, settings=model.settings, randomness=model)
        self.handoffs = Handoffs(self.shards, settings=model.settings, quiet=lambda shard: self._quiet(shard.number))
        self.releasing = False
        self.entities: dict[int, Entity] = {}
        self._written_s = 0.0
        self.orders = 0
        self._acquiring = False
        self._waker: dict[str, float] = {}
        self.most = 0
        model.at(model.now, self.soon, self._announce)

    def _born(self) -> Membership:
        node = NodeId(self.name, str(self.model.next_life()))
        return Membership(
            self.model.now,
            node,
            self.name,
            owns=True,
            labels={},
            settings=_MEMBERSHIP,
            connected=self._connected,
        )

    @property
    def owner(self) -> str:
        """As ``Cluster`` has it."""
        me = self.membership.myself
        return "" if me.status is Status.JOINING else str(me.node)

    # -------------------------------------------------------------------------------------------------------- running

    def soon(self, what: Callable[..., None], *args: Any) -> None:
        """Does it once the process runs, if it lives."""
        if self.gone:
            return
        if self._paused:
            self._backlog.append((what, args))
            return
        what(*args)
        self._carry_out()

    def pause(self, for_s: float) -> None:
        """Everything waits, and then happens at once, in order."""
        self._paused += 1
        self.model.after(for_s, self._resume)

    def _resume(self) -> None:
        self._paused -= 1
        while self._backlog and not self._paused:
            what, args = self._backlog.popleft()
            self.soon(what, *args)

    def _carry_out(self) -> None:
        self._route()
        self._hand_off()
        served = {each.number: each.served_tenure for each in self.shards if each.served_tenure is not None}
        if served != self._served:
            self._served = served
            self.membership.serves(served)
            for peer in sorted(self._connected):
                self.model.send(self.name, peer, ShardsOwned(served))
        self.most = max(self.most, self.routing.waiting + self.routing.out)
        now = self.model.now
        for core, wake_s in (
            ("routing", now + TICK_S if self.routing.waiting else None),
            ("handoffs", now + 0.005 if self.handoffs.moving else None),
            ("membership", None if self._announcing else self.membership.wake_s),
        ):
            if wake_s is not None and not now < self._waker.get(core, 0.0) <= wake_s:
                self._waker[core] = wake_s
                self.model.at(max(wake_s, now + 1e-4), self.soon, self._tick, core)

    def _tick(self, core: str) -> None:
        if core == "membership":
            self._announce()
        elif core == "routing":
            self.routing.tick(self.model.now)
            if self.routing.waiting:
                self.membership.refresh(self.model.now)

    def _route(self) -> None:
        effect: Any
        for effect in self.routing.poll():
            call = effect.call
            if isinstance(effect, Shed):
                self._end(self._item(call), "overloaded" if call.attempt == 1 else "unknown")
            elif effect.node is None:
                self._take(self._item(call))
            else:
                self._send(call, effect)

    def _item(self, call: Call | Item) -> Item:
        return call if isinstance(call, Item) else Item(call, call.attempt, "", 0, call.deadline_s, call.order)

    def _send(self, call: Call, dispatch: Dispatch) -> None:
        assert dispatch.node is not None
        call.sendings += 1
        if not call.query:
            call.state = "out"
        self.model.messages["call"] += 1
        remaining_s = max(0.0, call.deadline_s - self.model.now - 0.02)
        self.model.send(
            self.name, dispatch.node, Wire(dispatch.number, dispatch.tenure, call, call.attempt, remaining_s)
        )

    def _hand_off(self) -> None:
        if not self.releasing and (drained := self.handoffs.poll(self.model.now)):
            self.releasing = True
            epochs = {shard.number: shard.epoch for shard in drained}
            for shard in drained:
                self._lose(shard)
            self.model.after(self.model.store.latency_s(), self._release, epochs)

    def _release(self, epochs: dict[int, int]) -> None:
        now(self.model.store.inner.release(epochs, owner=self.owner))
        self.model.after(self.model.store.latency_s() / 2, self.soon, self._released, epochs)

    def _released(self, epochs: dict[int, int]) -> None:
        self.releasing = False
        shards = [self.shards[number] for number in epochs]
        self.handoffs.given_up(self.model.now, shards)
        for shard in shards:
            if shard.belongs_to is not None:
                self.model.send(self.name, shard.belongs_to, ShardGivenUp(shard.number))

    # ---------------------------------------------------------------------------------------------------------- calls

    def call(self, call: Call) -> None:
        self.orders += 1
        call.order = self.orders
        self.model.at(call.deadline_s, self._expire, call)
        self._submit(call, call.entity)

    def _submit(self, call: Any, entity: int) -> None:
        # As a region does it: what finds its entity in memory goes straight to it.
        shard = self.shards[entity % SHARDS]
        if shard.direct and entity in self.entities:
            self._take(self._item(call))
        else:
            self.routing.submit(shard, call)
            self._route()

    def _expire(self, call: Call) -> None:
        surely_not = call.query or (call.state == "queued" and call.attempt == 1)
        self.model.end(call, "unavailable" if surely_not else "unknown")

    def receive(self, source: str, message: Any) -> None:
        now = self.model.now
        match message:
            case Wire():
                call = message.call
                if self.model.accepts(self.shards[call.shard], message.tenure):
                    self.orders += 1
                    item = Item(call, message.attempt, source, message.number, now + message.remaining_s, self.orders)
                    self._submit(item, call.entity)
                else:
                    self._return(source, message.number)
            case RemoteReply():
                outcome = message.reply.decode()
                ended = self.routing.answered(source, message.number)
                if ended is not None:
                    self.model.end(ended, "unknown" if outcome == "unavailable" and ended.attempt > 1 else outcome)
            case RemoteReturn():
                self.routing.returned(source, message.numbers, message.acted)
            case ShardsOwned():
                self.routing.note_owner(source, message.shards)
            case ShardGivenUp():
                self._acquire_soon()
            case MembersChanged():
                self.membership.refresh(now)
            case _:
                raise AssertionError(message)

    def _return(self, peer: str, number: int, *, acted: bool = False) -> None:
        self.model.send(self.name, peer, RemoteReturn((number,), (number,) if acted else ()))

    def connected(self, peer: str) -> None:
        self._connected.add(peer)
        self.membership.connected(peer)
        self.routing.connected(peer)
        if self._served:
            self.model.send(self.name, peer, ShardsOwned(dict(self._served)))

    def disconnected(self, peer: str) -> None:
        """What came from there and has not begun will be sent again, if it still matters."""
        self.model.links[min(self.name, peer), max(self.name, peer)].unaware.discard(self.name)
        for entity in self.entities.values():
            if entity.waiting is not None:
                entity.waiting = deque(item for item in entity.waiting if item.peer != peer)
        for item in (each for shard in self.shards for each in shard.waiting if isinstance(each, Item)):
            item.has_ended |= item.peer == peer
        self.routing.disconnected(peer)
        self._connected.discard(peer)
        self.membership.lost(self.model.now, peer)
        self._changed()

    # ------------------------------------------------------------------------------------------------------- entities

    def _entities(self, shard: int) -> list[Entity]:
        return [entity for entity in self.entities.values() if entity.number % SHARDS == shard]

    def _quiet(self, shard: int) -> bool:
        return not any(entity.gate or entity.left for entity in self._entities(shard))

    def _take(self, item: Item) -> None:
        assert self.shards[item.call.shard].direct
        entity = self.entities.get(item.call.entity)
        if entity is None:
            entity = self.entities[item.call.entity] = Entity(item.call.entity, deque(), [])
            self._ask_store(self._opened, entity)
        if entity.waiting is None:
            self._handle(entity, item)
        else:
            entity.waiting.append(item)

    def _ask_store(self, then: Callable[..., None], entity: Entity) -> None:
        """Reads the log of an entity; what it had then is told later."""

        def read() -> None:
            log = list(store.logs.get(entity.number, ()))
            self.model.after(store.latency_s() / 2, self.soon, then, entity, log)

        store = self.model.store
        self.model.after(store.latency_s(), read)

    def _opened(self, entity: Entity, log: list[Call]) -> None:
        """What was handled is answered as far as it is stored; the rest is handled again, before what came later."""
        if entity.ended:
            return
        entity.sequence = len(log)
        again: list[Item] = []
        for item in entity.left:
            if not again and (item.call.query or item.call in log):
                self._end(item, "done")
            else:
                again.append(item)
        entity.left = []
        assert entity.waiting is not None
        entity.waiting.extendleft(reversed(again))
        self._go_on(entity)

    def _go_on(self, entity: Entity) -> None:
        waiting = entity.waiting
        while waiting:
            if not self._handle(entity, waiting.popleft()):
                return
        entity.waiting = None

    def _handle(self, entity: Entity, item: Item) -> bool:
        """Decides at once. False: the store has to say first whether the call was handled before."""
        call, model = item.call, self.model
        if model.now >= item.deadline_s:
            self._end(item, "unavailable" if item.attempt == 1 else "unknown")
        elif call.query:
            # Strong queries need a valid lease, which is not modelled here.
            item.is_true = True
            entity.gate.append(item)
            self._let_out(entity)
        elif item.attempt > 1:
            if entity.waiting is None:
                entity.waiting = deque()
            entity.waiting.appendleft(item)
            entity.looks_up = True
            self._let_out(entity)
            return False
        else:
            self._decide(entity, item)
        return True

    def _looked_up(self, entity: Entity, log: list[Call]) -> None:
        """The first that waits may have been handled before."""
        if entity.ended:
            return
        assert entity.waiting is not None
        if entity.waiting and entity.waiting[0].attempt > 1:
            # It may have been dropped meanwhile.
            item = entity.waiting.popleft()
            if item.call in log:
                self._end(item, "done")
            else:
                self._decide(entity, item)
        self._go_on(entity)

    def _decide(self, entity: Entity, item: Item) -> None:
        """Appends arrive in their order, and what one process sends is one stream of commits."""
        model, epoch, expected = self.model, self.shards[item.call.shard].epoch, entity.sequence
        entity.gate.append(item)
        entity.sequence += 1
        if not item.peer:
            item.call.state = "running"

        def append() -> None:
            stored = model.store.append(item.call, epoch, expected)
            model.after(model.store.latency_s() / 2, self.soon, self._landed, entity, item, epoch, stored)

        self._written_s = max(self._written_s, model.now + model.store.latency_s())
        model.at(self._written_s, append)

    def _landed(self, entity: Entity, item: Item, epoch: int, stored: bool) -> None:
        if entity.ended:
            return
        if stored:
            item.is_true = True
            self._let_out(entity)
            return
        # The activation ends. Once nothing of it can be stored any more, the next one reads what is.
        entity.ended = True
        successor = Entity(entity.number, entity.waiting or deque(), list(entity.gate))
        self.entities[entity.number] = successor
        shard = self.shards[item.call.shard]
        shard.raise_epoch(epoch)
        if shard.ready:
            self._ask_store(self._opened, successor)
        else:
            successor.doubts = True

    def _let_out(self, entity: Entity) -> None:
        gate = entity.gate
        while gate and gate[0].is_true:
            self._end(gate.popleft(), "done")
        if entity.looks_up and not gate:
            entity.looks_up = False
            self._ask_store(self._looked_up, entity)

    def _end(self, item: Item, outcome: str) -> None:
        if item.peer:
            self.model.send(self.name, item.peer, RemoteReply(item.number, outcome.encode()))
        else:
            self.model.end(item.call, "unknown" if outcome == "unavailable" and item.attempt > 1 else outcome)

    def _evict(self, shard: Shard) -> None:
        """Whatever has no answer is routed anew; what was handled may be stored."""
        back: list[tuple[Item, bool]] = []
        for entity in self._entities(shard.number):
            entity.ended = True
            del self.entities[entity.number]
            back += [(item, True) for item in (*entity.left, *entity.gate)]
            back += [(item, False) for item in entity.waiting or ()]
        waiting: Any = self.routing.take_waiting(shard)
        back += [(self._item(call), False) for call in waiting]
        for item, acted in sorted(back, key=lambda each: each[0].order):
            if item.peer:
                self._return(item.peer, item.number, acted=acted and not item.call.query)
            elif item.call.queue_again(executed_perhaps=acted):
                self.routing.submit(shard, item.call)  # type: ignore[arg-type]
        self._route()

    # --------------------------------------------------------------------------------------------------------- leases

    def _acquire_soon(self) -> None:
        if not self._acquiring and any(shard.wanted for shard in self.shards):
            self._acquiring = True
            self.model.after(self.model.store.latency_s(), self._acquire)

    def _acquire(self) -> None:
        if self.gone:
            return
        store, owner = self.model.store, self.owner
        wanted = [shard.number for shard in self.shards if shard.wanted]
        answers = now(store.inner.acquire(wanted, owner=owner)) if owner else []
        self.model.after(store.latency_s() / 2, self.soon, self._acquired, owner, answers)

    def _acquired(self, owner: str, answers: list[Acquired | Held]) -> None:
        self._acquiring = False
        # What was given was given to a life that has ended, where the owner is another one by now.
        if owner != self.owner:
            answers = []
        for answer in answers:
            shard = self.shards[answer.shard]
            if isinstance(answer, Held):
                if shard.epoch:
                    self._lose(shard)
            elif shard.wanted:
                self._got(shard, answer.epoch)
            else:
                now(self.model.store.inner.release({shard.number: answer.epoch}, owner=self.owner))
        self.model.after(0.25, self.soon, self._acquire_soon)

    def _got(self, shard: Shard, epoch: int) -> None:
        if not shard.acquired(epoch):
            self._evict(shard)
        for entity in self._entities(shard.number):
            if entity.doubts:
                entity.doubts = False
                self._ask_store(self._opened, entity)
        self.routing.resume(shard)
        self._route()

    def doubt(self, number: int) -> None:
        """The own epoch is to be raised: something of an append is not known."""
        self.shards[number].raise_epoch(self.shards[number].epoch)

    def _lose(self, shard: Shard) -> None:
        """It is given up, or lost: nothing in memory counts, even if it is had again."""
        shard.lost()
        self._evict(shard)
        self._acquire_soon()

    # -------------------------------------------------------------------------------------------------------- members

    def _announce(self) -> None:
        if self._announcing or self.membership.wake_s > self.model.now:
            return
        self._announcing = True
        self.model.messages["announcement"] += 1
        core = self.membership
        self.model.after(self.model.store.latency_s(), self._announce_in_store, core.heartbeat(self.model.now))

    def _announce_in_store(self, said: Heartbeat) -> None:
        inner, latency_s = self.model.store.inner, self.model.store.latency_s() / 2
        present = now(inner.heartbeat(said.member, said.record, joins=said.joins, gone=said.gone))
        self.model.after(latency_s, self.soon, self._announced, said, present)

    def _announced(self, said: Heartbeat, present: list[Presence]) -> None:
        self._announcing = False
        core = self.membership
        core.answered(self.model.now, present)
        if core.exclusion_reason is not None:
            self._begin_anew(said.member)
        else:
            self._acquire_soon()
        self._changed()
        if said.is_news:
            for peer in sorted(self._connected):
                self.model.send(self.name, peer, MembersChanged())
        for member in self.membership.members:
            if member.address != self.name:
                self.model.connect(self.name, member.address)

    def _begin_anew(self, former: str) -> None:
        """This node was no member any more."""
        now(self.model.store.inner.leave(former))
        self.model.happened["excluded"] += 1
        self.membership = self._born()
        if self.leaving:
            self.membership.leave(self.model.now)
        for shard in self.shards:
            if shard.epoch:
                self._lose(shard)

    def _changed(self) -> None:
        """As ``Router`` and ``LeaseKeeper`` have it."""
        members, owned = self.membership.members, self.membership.owned
        self.routing.members({member.address for member in members})
        for address, shards in owned.items():
            if self._told.get(address) != shards:
                self.routing.note_owner(address, shards)
        self._told = owned
        up = {member.address for member in members if member.status is Status.UP} - self._resting
        for shard, owner in zip(self.shards, place(SHARDS, up) if up else (), strict=False):
            was_wanted = shard.wanted
            shard.belongs_here, shard.belongs_to = owner == self.name, None if owner == self.name else owner
            if shard.wanted and not was_wanted:
                self._acquire_soon()

    def rest(self, number: int, names: frozenset[str]) -> None:
        """These nodes are to own nothing, as this one sees it. What is older than it knows of is no news."""
        if number > self._resting_number:
            self._resting_number, self._resting = number, names
            self._changed()

    def leave(self) -> None:
        self.leaving = True
        self.membership.leave(self.model.now)
        self._changed()


class Model:
    """The whole cluster. ``roughness`` 0: only planned changes; 1: everything that may happen."""

    def __init__(
        self,
        seed: int,
        *,
        nodes: int = 3,
        roughness: float = 0.0,
        settings: ShardingSettings | None = None,
        routing_type: type[Routing] = Routing,
        tenures: bool = True,
    ) -> None:
        self.rng = Random(seed)
        self.seed = seed
        self.now = 0.0
        self.roughness = roughness
        self.settings = settings or ShardingSettings()
        self.routing_type = routing_type
        self._tenures = tenures
        self._events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0
        self._lives = 0
        self.store = Store(self)
        self.nodes: dict[str, Node] = {}
        self.links: dict[tuple[str, str], Link] = {}
        self.calls: list[Call] = []
        self.messages: Counter[str] = Counter()
        self.happened: Counter[str] = Counter()
        for number in range(nodes):
            self.join(f"n{number}")

    # ----------------------------------------------------------------------------------------------------- time, rest

    def uniform(self) -> float:
        return self.rng.random()

    def token(self, size_bytes: int) -> bytes:
        return self.rng.randbytes(size_bytes)

    def at(self, time_s: float, what: Callable[..., None], *args: Any) -> None:
        self._sequence += 1
        heapq.heappush(self._events, (time_s, self._sequence, what, args))

    def after(self, delay_s: float, what: Callable[..., None], *args: Any) -> None:
        self.at(self.now + delay_s, what, *args)

    def run_until(self, time_s: float) -> None:
        events = self._events
        while events and events[0][0] <= time_s:
            self.now, _, what, args = heapq.heappop(events)
            what(*args)
        self.now = time_s

    def next_life(self) -> int:
        self._lives += 1
        return self._lives

    def connect(self, source: str, target: str) -> Link:
        ends = (min(source, target), max(source, target))
        link = self.links.get(ends)
        if link is None:
            link = self.links[ends] = Link(self, ends)
        return link

    def send(self, source: str, target: str, message: Any) -> None:
        self.connect(source, target).send(source, target, message)

    def accepts(self, shard: Shard, tenure: int) -> bool:
        return shard.served_tenure == tenure if self._tenures else shard.served_tenure is not None

    # --------------------------------------------------------------------------------------------------------- checks

    def problems(self) -> list[str]:
        """What should not have happened in this run, now that it is over."""
        found: list[str] = []
        for entity, log in self.store.logs.items():
            newest: dict[str, int] = {}
            for call in log:
                if call.order <= newest.get(call.sender, 0):
                    twice = log.count(call) > 1
                    found.append(f"{call} at {entity} was run {'twice' if twice else 'out of order'}")
                newest[call.sender] = max(call.order, newest.get(call.sender, 0))
        logged = {call for log in self.store.logs.values() for call in log}
        for call in self.calls:
            if call.node.gone and call.ended_s is None:
                continue
            if call.ended_s is None or call.ended_s > call.deadline_s + 1e-6:
                found.append(f"{call} has not ended in time")
            if not call.query and call.outcome == "done" and call not in logged:
                found.append(f"{call} was lost")
            if call.outcome in ("unavailable", "overloaded") and call in logged:
                found.append(f"{call} was run although it was said not to be")
            if call.sendings > 60:
                found.append(f"{call} was sent {call.sendings} times")
        limit = self.settings.calls_max
        return found + [f"{node.name} had {node.most} calls" for node in self.nodes.values() if node.most > limit]

    def end(self, call: Call, outcome: str) -> None:
        if call.ended_s is None and not call.node.gone:
            call.ended_s = self.now
            call.outcome = outcome

    # -------------------------------------------------------------------------------------------------------- members

    def join(self, name: str) -> None:
        self.nodes[name] = Node(self, name)
        for ends, link in self.links.items():
            if name in ends:
                link.unaware.discard(name)
                link.break_now(soon=True)

    def join_again(self, name: str) -> None:
        """As another life of the same node."""
        if name not in self.nodes:
            self.join(name)

    def leave(self, name: str) -> None:
        node = self.nodes[name]
        node.soon(node.leave)
        self.after(0.1, self._try_to_go, node)

    def _try_to_go(self, node: Node) -> None:
        if node.gone:
            return
        mine = [call for call in self.calls if call.node is node and call.ended_s is None]
        owns = node.releasing or any(shard.epoch for shard in node.shards)
        if not node.leaving or owns or mine or not all(map(node._quiet, range(SHARDS))):
            self.after(0.1, self._try_to_go, node)
            return
        now(self.store.inner.leave(str(node.membership.myself.node)))
        self.crash(node.name)

    def crash(self, name: str) -> None:
        node = self.nodes.pop(name)
        node.gone = True
        for ends, link in self.links.items():
            if name in ends:
                link.break_now()

    def exclude(self, name: str) -> None:
        """Somebody has taken a living node for gone."""
        now(self.store.inner.leave(str(self.nodes[name].membership.myself.node)))

    def flip(self, name: str) -> None:
        """The node is not to own anything for a moment, and everybody hears it in his own time."""
        self._tell_resting(frozenset([name]))
        self.after(self.rng.uniform(0.01, 1.0), self._tell_resting, frozenset())

    def _tell_resting(self, names: frozenset[str]) -> None:
        self._sequence += 1
        for node in self.nodes.values():
            self.after(self.rng.uniform(0.0, 0.1), node.soon, node.rest, self._sequence, names)

    # ----------------------------------------------------------------------------------------------------------- load

    def load(self, until_s: float, entities: int, every_s: float, deadline_s: float) -> None:
        """Each node's senders call, several calls at a time, until then."""

        def send(node: Node, sender: str) -> None:
            if node.gone or self.now >= until_s:
                return
            if not node.leaving:
                entity = self.rng.randrange(entities)
                for _ in range(self.rng.choice((1, 1, 2, 5))):
                    self.ask(node, sender, entity, deadline_s)
            self.after(self.rng.expovariate(1 / every_s), node.soon, send, node, sender)

        def start() -> None:
            for node in self.nodes.values():
                if node not in started:
                    started.add(node)
                    for number in range(2):
                        self.after(
                            self.rng.uniform(0, every_s), node.soon, send, node, f"{node.name}/{len(started)}/{number}"
                        )
            if self.now < until_s:
                self.after(0.1, start)

        started: set[Node] = set()
        start()

    def ask(self, node: Node, sender: str, entity: int, deadline_s: float) -> Call:
        call = Call(len(self.calls), node, sender, entity, self.rng.random() < 0.1, deadline_s)
        self.calls.append(call)
        node.call(call)
        return call
