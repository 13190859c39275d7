"""The loads, sizes and durations with which each peer is measured."""

from dataclasses import dataclass, replace

from bench.compare.peers import Peer
from bench.compare.schedule import ENTITIES

CHECKPOINT_TIMEOUT = "30s"
"""PostgreSQL's minimum. The rounds of every part last longer."""
ROUND_S = 5.0
"""The shortest steady round in real time. In a shorter one, a single stall or checkpoint can decide the rate."""
WARM_COMMANDS = 1_050 * ENTITIES
"""Takes every entity past ``snapshot_every_events``."""
WARM_STREAMS = 102_000
"""More runs than ``streams_cached_max`` and ``entities_max``."""


@dataclass(frozen=True)
class Load:
    entities: int
    """0 for workflows, where every call starts a new run."""
    keyed: bool = False
    callers: int | None = None
    """By default, the plan's ``in_flight``. Callers take the entities in turn, and each stays with its own."""


@dataclass(frozen=True)
class Plan:
    """The sizes and durations of a peer's measurement."""

    entities: int = ENTITIES
    in_flight: int = 1_000
    light_rate: int = 200
    warm_up_s: float = 2.0
    warm_up_calls: int = 0
    """The warm-up continues until it has made this many calls, or has lasted for ``warm_up_max_s``."""
    warm_up_max_s: float = 240.0
    lead_in_s: float = 0.5
    """Each load runs for this long before it is measured."""
    rounds: int = 3
    round_s: float = ROUND_S
    kills: int = 3
    timeout_s: float = 20.0
    outage_max_s: float = 45.0
    backlog_max: int = 50_000

    def quick(self) -> Plan:
        return replace(self, warm_up_s=0.2, warm_up_calls=0, lead_in_s=0.05, rounds=1, round_s=0.2, kills=1)


_WORKFLOWS = Plan(entities=0, in_flight=100, light_rate=5)
_PLANS = {
    "actorkit": Plan(warm_up_calls=WARM_COMMANDS),
    # The JIT compiler needs the long warm-up, and time to adapt to each load.
    "pekko": Plan(warm_up_s=30.0, warm_up_calls=WARM_COMMANDS, lead_in_s=3.0),
    "actorkit-workflows": replace(_WORKFLOWS, warm_up_calls=WARM_STREAMS),
    "dbos": replace(_WORKFLOWS, warm_up_s=10.0),
}


def plan_for(peer: Peer, *, quick: bool) -> Plan:
    plan = _PLANS.get(peer.name, Plan())
    return plan.quick() if quick else plan


def loads_of(peer: Peer, plan: Plan) -> dict[str, Load]:
    """The loads of the peer's rounds, by their name in the results."""
    if not peer.has_keys:
        return {"many": Load(plan.entities)}
    return {
        "many_keyed": Load(plan.entities, keyed=True),
        "callers_64": Load(plan.entities, keyed=True, callers=64),
        "callers_1": Load(plan.entities, keyed=True, callers=1),
        "one_keyed": Load(1, keyed=True),
    }
