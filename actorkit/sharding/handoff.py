"""Hand-off: which shards a node owns, wants and gives away, one state machine for each.

The placement says what should be owned here; the lease says what is. A node that should own a shard wants it, which
makes ``Leases`` ask the store until it has it. A node that owns a shard which should be elsewhere hands it off: it
begins no more calls, waits until those that it has begun are stored and answered, which takes one commit, gives the
lease up, and tells the next owner, who acquires it at once and says so. Only so many shards move at a time, so that a
node that joins or leaves does not stop the others' work.

::

    ELSEWHERE ◀───▶ WANTED ───▶ OWNED ───▶ DRAINING ───▶ RELEASING ───▶ RELEASED ───▶ ELSEWHERE

    to the right: placed here, acquired, may leave, quiet or time up, given up, the next owner has it or time up. To the
    left: placed elsewhere. From wherever the lease is lost, and after a release, it goes on with WANTED or ELSEWHERE,
    as the placement has it.

Each ownership has a number of its own, its *tenure*: the epoch since which nobody else can have owned the shard. They
only grow. Whatever has no answer when an ownership ends is routed anew, so a tenure never begins again.

How the shell uses it: ``now`` is the loop's time, nodes are remoting addresses. After every input it carries out what
``poll`` gives, in order, and it calls ``tick`` when ``wake_s`` has come.

===========================  =======================================================================================
placement has changed        ``placed``
lease acquired               ``acquired``, with ``Shard.unbroken_since``, also when the own epoch was only raised
lease lost                   ``lost``
the lease is given up        ``released``, whether or not the store has answered
``RemoteCall`` from a node   ``accepts``; else a ``RemoteReturn``
``ShardsOwned``              ``told`` (and ``Routing.told``)
``ShardReleased``            ``offered``
===========================  =======================================================================================

Two more rules on which the order of calls rests. A reply or a return is not dropped as long as the connection lives, or
its sender waits in vain. When a connection is lost, calls that came over it and have not begun are dropped, since they
come again.

Pure: time comes in, effects go out.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import Any, ClassVar, Final

import msgspec

from actorkit.sharding.settings import ShardingSettings

__all__ = [
    "Acquire",
    "AskNow",
    "Drain",
    "Evict",
    "Handoffs",
    "Input",
    "Offer",
    "Release",
    "Serve",
    "ShardEffect",
    "ShardPhase",
    "StopAcquiring",
]


_LOOK_EVERY_S: Final = 0.005
"""The interval between checks whether draining shards are quiet: not worth a signal from each entity."""


class ShardPhase(Enum):
    """The phase of a shard, as this node sees it."""

    ELSEWHERE = "elsewhere"
    WANTED = "wanted"
    OWNED = "owned"
    DRAINING = "draining"
    """Still owned. No more calls are begun, those that were come to their end."""
    RELEASING = "releasing"
    RELEASED = "released"
    """Given up; the next owner has not said yet that it has it."""


class Input(Enum):
    """The inputs that a shard may get."""

    PLACED_HERE = "placed here"
    PLACED_ELSEWHERE = "placed elsewhere"
    """Placed on another node than this one, or than before."""
    ACQUIRED = "acquired"
    LOST = "lost"
    MAY_LEAVE = "allowed to leave"
    RELEASED = "released"
    WAITED = "waited"
    """The end of a wait: what it has waited for has come about, or does not come in time."""


class ShardEffect(msgspec.Struct, frozen=True):
    """Something that the shell is to do with a shard."""

    shard: int


class Acquire(ShardEffect, frozen=True):
    """Acquire it as soon as possible (``Leases.want``)."""


class StopAcquiring(ShardEffect, frozen=True):
    """Do not acquire it any more (``Leases.unwant``)."""


class AskNow(ShardEffect, frozen=True):
    """Ask for the wanted shards now: one may be free (``Leases.ask_now``)."""


class Serve(ShardEffect, frozen=True):
    """Let its entities take calls (``Routing.acquired``)."""

    tenure: int


class Drain(ShardEffect, frozen=True):
    """Begin no more calls: they wait."""


class Evict(ShardEffect, frozen=True):
    """Let its entities leave memory, and route whatever has no answer anew (``Routing.released``).

    What was begun may be stored: the next owner looks that up.
    """


class Release(ShardEffect, frozen=True):
    """Give the lease up (``Leases.release``)."""


class Offer(ShardEffect, frozen=True):
    """Tell the next owner that the shard is free (``ShardReleased``)."""

    to: str


class _Holding:
    __slots__ = ("phase", "placed", "shard", "tenure", "until_s")

    def __init__(self, shard: int) -> None:
        self.shard = shard
        self.phase = ShardPhase.ELSEWHERE
        self.placed: str | None = None
        """The address of the node that should own it; ``None``: none could up to now."""
        self.tenure = 0
        """The shard's present or last tenure on this node."""
        self.until_s = 0.0


_OWNING = (ShardPhase.OWNED, ShardPhase.DRAINING, ShardPhase.RELEASING)


class Handoffs:
    """The owner's side of all shards of one node.

    ``quiet(shard)`` says whether nothing that its entities have begun waits for the store.
    """

    def __init__(
        self,
        node: str,
        shards: int,
        *,
        settings: ShardingSettings,
        quiet: Callable[[int], bool],
    ) -> None:
        self._node = node
        self._settings = settings
        self._quiet = quiet
        self._shards = [_Holding(number) for number in range(shards)]
        self._leaving: set[int] = set()
        """Owned shards that are to be handed off and wait for room among those that move."""
        self._moving: dict[int, _Holding] = {}
        """Shards that are being handed off: at most ``handoffs_max``."""
        self._look_s = 0.0
        """The time of the next check whether draining shards are quiet."""
        self._effects: list[ShardEffect] = []

    # --------------------------------------------------------------------------------------------------------- facts

    @property
    def wake_s(self) -> float | None:
        """The time when ``tick`` is due; ``None``: not before another input."""
        waiting = [shard for shard in self._moving.values() if shard.phase is not ShardPhase.RELEASING]
        return min(
            (self._look_s if each.phase is ShardPhase.DRAINING else each.until_s for each in waiting), default=None
        )

    @property
    def owned(self) -> int:
        """The number of shards that are owned here, those that are being drained included. 0: this node may leave."""
        return sum(shard.phase in _OWNING for shard in self._shards)

    def phases(self) -> dict[int, ShardPhase]:
        """Every shard with which this node has to do."""
        return {each.shard: each.phase for each in self._shards if each.phase is not ShardPhase.ELSEWHERE}

    def accepts(self, shard: int, tenure: int) -> bool:
        """True if a call is taken that was sent to this tenure."""
        each = self._shards[shard]
        return each.tenure == tenure and each.phase is ShardPhase.OWNED

    def poll(self) -> list[ShardEffect]:
        """Returns what is to be done now, in this order."""
        effects, self._effects = self._effects, []
        return effects

    # -------------------------------------------------------------------------------------------------------- inputs

    def placed(self, now: float, owners: Sequence[str | None]) -> None:
        """Takes the address of the node that should own each shard. A shard that nobody can own stays where it is."""
        for each, owner in zip(self._shards, owners, strict=True):
            if owner is None or owner == each.placed:
                continue
            each.placed = owner
            here = owner == self._node
            self._handle(now, each, Input.PLACED_HERE if here else Input.PLACED_ELSEWHERE)
        self._start(now)

    def acquired(self, now: float, shard: int, unbroken_since: int) -> None:
        """Notes that the lease is ours since that epoch; it may have been ours already."""
        each = self._shards[shard]
        each.tenure = unbroken_since
        self._handle(now, each, Input.ACQUIRED)
        self._start(now)

    def lost(self, now: float, shard: int) -> None:
        """Notes that the lease was lost without being given up."""
        self._handle(now, self._shards[shard], Input.LOST)
        self._start(now)

    def released(self, now: float, shard: int) -> None:
        """Notes that the lease is given up, after ``Release``."""
        self._handle(now, self._shards[shard], Input.RELEASED)
        self._start(now)

    def told(self, now: float, shard: int, tenure: int) -> None:
        """Notes that another node owns the shard, since that tenure."""
        each = self._shards[shard]
        if tenure > each.tenure and each.phase is ShardPhase.RELEASED:
            self._handle(now, each, Input.WAITED)
            self._start(now)

    def offered(self, shard: int) -> None:
        """Asks at once for a wanted shard that its owner has released for us. If it is not wanted yet, it soon will
        be."""
        if self._shards[shard].phase is ShardPhase.WANTED:
            self._effects.append(AskNow(shard))

    def tick(self, now: float) -> None:
        self._look_s = now + _LOOK_EVERY_S
        for each in list(self._moving.values()):
            is_quiet = each.phase is ShardPhase.DRAINING and self._quiet(each.shard)
            if is_quiet or (each.phase is not ShardPhase.RELEASING and each.until_s <= now):
                self._handle(now, each, Input.WAITED)
        self._start(now)

    # --------------------------------------------------------------------------------------------------- transitions

    def _handle(self, now: float, each: _Holding, input: Input) -> None:
        handler = self.transitions.get((each.phase, input))
        if handler is None:
            raise AssertionError(f"shard {each.shard} was {input.value} while {each.phase.value}")
        handler(self, now, each)

    def _start(self, now: float) -> None:
        """Starts as many hand-offs as there is room for."""
        room = self._settings.handoffs_max - len(self._moving)
        for shard in sorted(self._leaving)[: max(room, 0)]:
            self._handle(now, self._shards[shard], Input.MAY_LEAVE)

    def _nothing(self, now: float, each: _Holding) -> None:
        pass

    def _want(self, now: float, each: _Holding) -> None:
        each.phase = ShardPhase.WANTED
        self._moving.pop(each.shard, None)
        self._leaving.discard(each.shard)
        self._effects.append(Acquire(each.shard))

    def _unwant(self, now: float, each: _Holding) -> None:
        self._effects.append(StopAcquiring(each.shard))
        self._is_elsewhere(now, each)

    def _is_elsewhere(self, now: float, each: _Holding) -> None:
        each.phase = ShardPhase.ELSEWHERE
        self._moving.pop(each.shard, None)
        self._leaving.discard(each.shard)

    def _own(self, now: float, each: _Holding) -> None:
        each.phase = ShardPhase.OWNED
        self._effects.append(Serve(each.shard, each.tenure))
        if each.placed != self._node:
            self._leaving.add(each.shard)

    def _will_leave(self, now: float, each: _Holding) -> None:
        self._leaving.add(each.shard)

    def _stays(self, now: float, each: _Holding) -> None:
        self._leaving.discard(each.shard)

    def _drain(self, now: float, each: _Holding) -> None:
        self._leaving.discard(each.shard)
        self._moving[each.shard] = each
        if self._quiet(each.shard):
            self._release(now, each)
            return
        each.phase = ShardPhase.DRAINING
        each.until_s = now + self._settings.handoff_drain_s
        self._effects.append(Drain(each.shard))

    def _release(self, now: float, each: _Holding) -> None:
        each.phase = ShardPhase.RELEASING
        self._effects += [Evict(each.shard), Release(each.shard)]

    def _lose(self, now: float, each: _Holding) -> None:
        self._effects.append(Evict(each.shard))
        if each.placed == self._node:
            self._want(now, each)
        else:
            self._unwant(now, each)

    def _gave_up(self, now: float, each: _Holding) -> None:
        if each.placed == self._node:
            self._want(now, each)
            return
        each.phase = ShardPhase.RELEASED
        each.until_s = now + self._settings.handoff_confirm_s
        self._offer(now, each)

    def _offer(self, now: float, each: _Holding) -> None:
        """Tells the next owner that the shard is free."""
        assert each.placed is not None
        self._effects.append(Offer(each.shard, each.placed))

    transitions: ClassVar[Mapping[tuple[ShardPhase, Input], Any]] = {
        (ShardPhase.ELSEWHERE, Input.PLACED_HERE): _want,
        (ShardPhase.ELSEWHERE, Input.PLACED_ELSEWHERE): _nothing,
        (ShardPhase.WANTED, Input.PLACED_ELSEWHERE): _unwant,
        (ShardPhase.WANTED, Input.ACQUIRED): _own,
        (ShardPhase.OWNED, Input.PLACED_HERE): _stays,
        (ShardPhase.OWNED, Input.PLACED_ELSEWHERE): _will_leave,
        (ShardPhase.OWNED, Input.ACQUIRED): _own,
        (ShardPhase.OWNED, Input.LOST): _lose,
        (ShardPhase.OWNED, Input.MAY_LEAVE): _drain,
        (ShardPhase.DRAINING, Input.PLACED_HERE): _nothing,
        (ShardPhase.DRAINING, Input.PLACED_ELSEWHERE): _nothing,
        (ShardPhase.DRAINING, Input.ACQUIRED): _nothing,
        (ShardPhase.DRAINING, Input.LOST): _lose,
        (ShardPhase.DRAINING, Input.WAITED): _release,
        (ShardPhase.RELEASING, Input.PLACED_HERE): _nothing,
        (ShardPhase.RELEASING, Input.PLACED_ELSEWHERE): _nothing,
        (ShardPhase.RELEASING, Input.ACQUIRED): _nothing,
        (ShardPhase.RELEASING, Input.LOST): _nothing,
        (ShardPhase.RELEASING, Input.RELEASED): _gave_up,
        (ShardPhase.RELEASED, Input.PLACED_HERE): _want,
        (ShardPhase.RELEASED, Input.PLACED_ELSEWHERE): _offer,
        (ShardPhase.RELEASED, Input.WAITED): _is_elsewhere,
    }
    """The effect of each input in each phase. What is not here cannot happen: it is a defect, and raises."""
