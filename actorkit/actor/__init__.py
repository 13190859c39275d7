"""Plain in-memory actors, with mailboxes, supervision, timers and a stash. They are not durable.

Subclass `Actor`, and start it with `ActorSystem.spawn`. Entities do not use this package.
"""

from actorkit.actor.actor import Actor, ActorContext, Signal, Terminated
from actorkit.actor.dead_letters import DeadLetter, DeadLetters, Reason
from actorkit.actor.mailbox import StashFull
from actorkit.actor.ref import ActorRef
from actorkit.actor.runtime import ActorRuntime as ActorRuntime
from actorkit.actor.settings import ActorSettings
from actorkit.actor.supervision import Directive, SupervisionStrategy, by_type
from actorkit.actor.timers import Timers

__all__ = [
    "Actor",
    "ActorContext",
    "ActorRef",
    "ActorSettings",
    "DeadLetter",
    "DeadLetters",
    "Directive",
    "Reason",
    "Signal",
    "StashFull",
    "SupervisionStrategy",
    "Terminated",
    "Timers",
    "by_type",
]
