"""A village: many nodes' membership over one store, on virtual time, without a loop. From one seed.

Each villager announces itself when its core wants to, which takes the store a random while. Connections come about a
moment after two nodes know of each other, unless the road between them is closed.
"""

from collections.abc import Callable, Iterable
from heapq import heappop, heappush
from itertools import count
from random import Random
from typing import Any

from actorkit._base.ids import NodeId
from actorkit.cluster.member import Member, Status
from actorkit.cluster.membership import Heartbeat, Membership
from actorkit.cluster.settings import ClusterSettings
from actorkit.journal.memory import MemoryJournal

SETTINGS = ClusterSettings()
CONNECTS_S = 0.05


def now(coroutine: Any) -> Any:
    """The result of a coroutine of the memory journal, which never waits."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        return done.value
    raise AssertionError("it has waited")


class Villager:
    """One node: its process, which may stop, stand still, and go on."""

    def __init__(self, village: Village, name: str, address: str) -> None:
        self.village = village
        self.name = name
        self.address = address
        self.running = True
        self.asking = False
        self.excluded: list[str] = []
        self.valid_until_s = 0.0
        self.connected: set[str] = set()
        self.core = self.born()

    def born(self) -> Membership:
        node = NodeId(self.name, str(next(self.village.lives)))
        return Membership(
            self.village.now_s, node, self.address, owns=True, labels={}, settings=SETTINGS, connected=self.connected
        )

    @property
    def up(self) -> tuple[str, ...]:
        """Whom it takes for up, by name."""
        return tuple(str(member.node) for member in self.core.members if member.status is Status.UP)


class Village:
    """All nodes, and what is between them."""

    def __init__(self, seed: int, *names: str) -> None:
        self.random = Random(seed)
        self.now_s = 0.0
        self.store = MemoryJournal()
        now(self.store.open(1))
        self.store_up = True
        self.closed: set[frozenset[str]] = set()
        """Roads on which nothing comes through."""
        self.heartbeats = 0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self.lives = count(1)
        self.villagers: dict[str, Villager] = {}
        for name in names:
            self.enter(name)

    def enter(self, name: str, *, address: str = "") -> Villager:
        """Starts a node, in place of one of its name that has stopped. Its address is its name, unless it says another
        one's."""
        villager = self.villagers[name] = Villager(self, name, address or name)
        self._tick(villager)
        return villager

    def kill(self, name: str) -> None:
        """Its process is gone, and its connections break."""
        self.villagers[name].running = False
        for other in self.villagers.values():
            if name in other.connected:
                other.connected.remove(name)
                other.core.lost(self.now_s, name)

    def close(self, one: str, other: str) -> None:
        """The road between two is closed: each notices it when it has heard nothing for a while."""
        self.closed.add(frozenset((one, other)))
        for here, there in ((one, other), (other, one)):
            self.at(
                self.now_s + 3.0 + self.random.random() * 0.2, lambda here=here, there=there: self._silence(here, there)
            )

    def _silence(self, here: str, there: str) -> None:
        villager = self.villagers[here]
        if frozenset((here, there)) in self.closed and there in villager.connected:
            villager.connected.remove(there)
            villager.core.lost(self.now_s, there)

    def open(self) -> None:
        """All roads are open."""
        self.closed.clear()

    # -------------------------------------------------------------------------------------------------------- running

    def at(self, time_s: float, do: Callable[[], None]) -> None:
        heappush(self._events, (time_s, next(self._numbers), do))

    def run(self, seconds: float) -> None:
        until_s = self.now_s + seconds
        while self._events and self._events[0][0] <= until_s:
            self.now_s, _, do = heappop(self._events)
            do()
        self.now_s = until_s

    def run_until(self, reached: Callable[[], bool], within_s: float) -> float:
        """Returns how long it took."""
        began_s = self.now_s
        while not reached():
            assert self.now_s < began_s + within_s, f"not within {within_s} s: {self.views()}"
            self.run(0.01)
        return self.now_s - began_s

    def views(self) -> dict[str, tuple[str, ...]]:
        return {villager.name: villager.up for villager in self.living}

    @property
    def living(self) -> list[Villager]:
        return [villager for villager in self.villagers.values() if villager.running]

    def agree(self, names: Iterable[str]) -> bool:
        """All who live take exactly these for up."""
        wanted = sorted(names)
        return all([node.partition("#")[0] for node in villager.up] == wanted for villager in self.living)

    def _tick(self, villager: Villager) -> None:
        """Looks every few milliseconds whether it is to say something."""
        if self.villagers.get(villager.name) is not villager or not villager.running:
            return
        self.at(self.now_s + 0.005 + self.random.random() * 0.005, lambda: self._tick(villager))
        if not villager.asking and villager.core.wake_s <= self.now_s:
            villager.asking = True
            core, asked_s = villager.core, self.now_s
            heartbeat = core.heartbeat(asked_s)
            self.at(
                self.now_s + self.random.random() * 0.01, lambda: self._announce(villager, core, asked_s, heartbeat)
            )

    def _announce(self, villager: Villager, core: Membership, asked_s: float, said: Heartbeat) -> None:
        self.heartbeats += 1
        villager.asking = False
        if not self.store_up or not villager.running or core is not villager.core:
            return
        present = now(self.store.heartbeat(said.member, said.record, joins=said.joins, gone=said.gone))
        core.answered(self.now_s, present)
        if core.exclusion_reason is None:
            villager.valid_until_s = asked_s + SETTINGS.lease_s * (1 - SETTINGS.clock_rate_error)
        else:
            villager.excluded.append(core.exclusion_reason)
            villager.valid_until_s = 0.0
            now(self.store.leave(said.member))
            villager.core = villager.born()
        if said.is_news:
            for there in villager.connected:
                self.at(self.now_s + CONNECTS_S, lambda there=there: self.villagers[there].core.refresh(self.now_s))
        for member in core.members:
            self._connect(villager, member)

    def _connect(self, villager: Villager, member: Member) -> None:
        there = member.address
        if there == villager.name or there in villager.connected:
            return
        self.at(self.now_s + CONNECTS_S, lambda: self._connected(villager.name, there))

    def _connected(self, one: str, other: str) -> None:
        if frozenset((one, other)) in self.closed or not all(self.villagers[name].running for name in (one, other)):
            return
        for here, there in ((one, other), (other, one)):
            self.villagers[here].connected.add(there)
            self.villagers[here].core.connected(there)
        self.villagers[other].core.refresh(self.now_s)
