"""The sources of time and randomness that ``ActorSystem`` accepts."""

from actorkit._util.clock import Clock, Randomness, SystemClock, SystemRandomness

__all__ = ["Clock", "Randomness", "SystemClock", "SystemRandomness"]
