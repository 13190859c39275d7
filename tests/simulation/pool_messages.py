"""Delays and replays the messages of the pool protocol. Network faults rarely do, because connections keep order."""

from collections import Counter, defaultdict
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

from actorkit.persistence.calls import Call
from actorkit.persistence.messages import DELIVERY
from actorkit.sharding.region import Region
from actorkit.testing.simulation import World
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.world import _pass_on
from actorkit.workflow.attempt.pools import POOL_TYPE
from actorkit.workflow.per_node.worker_links import WorkerLinks

KINDS = ("Attach", "Report", "enter", "sync", "leave", "placed")


class Messages:
    """Records each message. It delays a ``share`` of them, and replays as many, until the world is healed."""

    def __init__(self, world: World, share: float) -> None:
        self._world, self._loop, self._share = world, world.loop, share
        self._random = stream(world.seed, "pool messages")
        self.copies = defaultdict(list)
        """For each kind, one function for each message so far. It delivers a copy."""
        self.delays_s: dict[str, float] = {}
        """Fixed delays by kind. ``"sync reply"`` names the replies to ``sync``."""
        self.replayed: Counter[str] = Counter()

    def replay(self, *kinds: str) -> None:
        for kind in kinds:
            assert self.copies[kind], f"No {kind} was sent."
            for deliver in self.copies[kind]:
                deliver()

    def _strikes(self) -> bool:
        return self._loop.now_s < self._world.heal_at_s and self._random.random() < self._share

    def _delay_s(self, kind: str) -> float:
        return self.delays_s.get(kind) or (2 * self._random.random() ** 3 if self._strikes() else 0)

    def _record(self, kind: str, deliver) -> None:
        self.copies[kind].append(partial(self._loop.call_in, self._loop.current, 0.0, deliver))
        if self._strikes():
            self.replayed[kind] += 1
            self._loop.call_later(12 * self._random.random() ** 2, deliver)

    @contextmanager
    def intercepted(self):
        receive, begin, loop = WorkerLinks._receive, Region.begin, self._loop

        def receiving(links, sender, message):
            kind, deliver = type(message).__name__, partial(receive, links, sender, message)
            self._record(kind, deliver)
            if delay_s := self._delay_s(kind):
                loop.call_later(delay_s, deliver)
            else:
                deliver()

        def repeat(region, call, fence=None):
            copy = Call(region, call.pid, call.handler, call.args, None, call.deadline_s)
            copy.fence, copy.attempt = fence, 2 if call.handler is DELIVERY else 1
            reply = begin(region, copy)
            reply.add_done_callback(lambda _: reply.cancelled() or reply.exception())
            return reply

        def delayed(region, call, there_s, back_s):
            def send():
                reply = repeat(region, call, call.fence)
                reply.add_done_callback(lambda _: loop.call_later(back_s, _pass_on, reply, call.future))

            # The call is on its way, so its caller cannot withdraw it any more.
            call.progress, call.future, call.bucket = "ended", loop.create_future(), {}
            loop.call_later(there_s, send)
            return call.future

        def beginning(region, call):
            kind = call.handler.name
            if call.pid.type == POOL_TYPE and call.handler is DELIVERY:
                kind = "leave" if call.args[0].startswith("sp_run/") else kind
            if kind not in KINDS or call.pid.type == "actorkit.limit" or call.remote is not None:
                return begin(region, call)
            self._record(kind, partial(repeat, region, call))
            delays_s = self._delay_s(kind), self._delay_s(f"{kind} reply")
            return delayed(region, call, *delays_s) if any(delays_s) else begin(region, call)

        with patch.object(WorkerLinks, "_receive", receiving), patch.object(Region, "begin", beginning):
            yield
