"""Links on which hops and verdicts are late, lost and resent, as far as the router permits that.

One system plays a cluster in which the caller and each tenure of an entity have a node of their own.
"""

import asyncio
from collections import defaultdict, deque
from functools import partial

from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.calls import NOWHERE, Call
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from actorkit.testing.forwarding import ForwardingStore
from actorkit.transactions.holds import Holds

FAULTS = [BatchFault.UNCERTAIN_LOST, BatchFault.UNCERTAIN_STORED, BatchFault.UNAVAILABLE]


class SlowJournal(ForwardingStore):
    def __init__(self, chance):
        super().__init__(FaultyJournal(MemoryJournal()))
        self.chance = chance

    async def _forward(self, method, /, *args, **options):
        await asyncio.sleep(self.chance.expovariate(200))
        result = await super()._forward(method, *args, **options)
        await asyncio.sleep(self.chance.expovariate(200))
        return result


class Link:
    """The hops from one node to one entity. They stay in order, as in ``routing.py`` and ``incoming.py``."""

    def __init__(self, network):
        self.network, self.region, self.chance, self.loop = (
            network,
            network.region,
            network.chance,
            asyncio.get_running_loop(),
        )
        self.unanswered, self.messages = {}, deque()

    def send(self, hop):
        copy = Call(NOWHERE, hop.pid, hop.handler, hop.args, hop.key, max(hop.deadline - self.loop.time() - 0.14, 0))
        copy.command_id, copy.attempt, copy.fence, copy.remote = hop.command_id, hop.attempt, hop.fence, self
        self.unanswered[copy], hop.progress = hop, "running"
        shard = self.region.shard_of(str(hop.pid))
        tenure = shard.tenure
        self.post(copy, lambda: self.region.begin(copy) if shard.tenure == tenure else self.reconnect(unexecuted=copy))
        # Unbounded, the resent hops of one link would multiply its reconnections.
        may_break = hop.handler.kind.writes and hop.attempt < 3
        if may_break and self.chance.random() < (0.7 if len(hop.args[0].stops) == 1 else 0.15):
            self.loop.call_later(self.chance.expovariate(100), self.reconnect)

    def post(self, copy, arrive):
        self.messages.append((copy, arrive))
        if len(self.messages) == 1:
            self.schedule()

    def schedule(self):
        deliver = partial(self.deliver, self.messages, self.messages[0])
        copy, _ = self.messages[0]
        is_early = copy.progress == "made" and copy.attempt == 1 and len(copy.args[0].stops) > 1
        # Only a caller with a key retries a first hop, and only a retry can overtake a hop.
        is_retried = copy.args[0].held is not None or copy.args[0].digest
        if self.chance.random() < (0.5 if is_early and is_retried else 0.04) / (1 + 20 * len(self.network.stalled)):
            self.network.stalled.append(deliver)
            self.loop.call_later(self.chance.uniform(1, 20), deliver)
        else:
            self.loop.call_later(self.chance.expovariate(200), deliver)

    def deliver(self, messages, first):
        if not messages or messages[0] is not first:
            return
        copy, arrive = messages.popleft()
        if messages is self.messages and messages:
            self.schedule()
        if copy in self.unanswered:
            arrive()

    def ended(self, copy):
        if not copy.future.cancelled():
            error = copy.future.exception()
            self.post(copy, lambda: self.answer(self.unanswered.pop(copy), copy, error))

    def answer(self, hop, copy, error):
        if error is None:
            wire = hop.handler.signature.reply
            hop.reply(wire.decode(wire.encode(copy.future.result())))
        else:
            hop.fail(error)

    def hand_back(self, copy):
        copy.withdraw()
        if copy in self.unanswered:
            self.reconnect(unexecuted=copy if copy.attempt == self.unanswered[copy].attempt else None)

    def reconnect(self, unexecuted=None):
        """Lose the messages on their way, and resend the hops. A copy that is running goes on."""
        unanswered, self.unanswered, self.messages = self.unanswered, {}, deque()
        for copy, hop in unanswered.items():
            if copy.progress == "queued":
                copy.withdraw()
            if hop.queue_again(executed_perhaps=copy is not unexecuted):
                self.send(hop)


class Network:
    def __init__(self, system, chance, streams):
        self.system, self.region, self.chance = system, system.region, chance
        self.streams = streams
        self.links = defaultdict(lambda: Link(self))
        self.stalled = []
        self.shards = [self.region.shard_of(stream) for stream in self.streams]
        self.region._coordinator.begin = self.region.services.provided(Holds).begin = self.begin
        self.region._coordinator.departures._begin = self.begin

    def begin(self, hop):
        loop, chance, held = asyncio.get_running_loop(), self.chance, hop.args[0].held
        hop.future, hop.bucket, hop.deadline = loop.create_future(), {}, loop.time() + hop.deadline_s
        loop.call_at(hop.deadline, hop.expire)
        self.links[held and (held[1], self.region.shard_of(held[1]).tenure), hop.pid].send(hop)
        hop.future.add_done_callback(self.change_levels)
        if chance.random() < 0.05:
            loop.call_later(chance.expovariate(30), self.disturb, chance.choice(self.shards))
        return hop.future

    def change_levels(self, _):
        levels = {stream: self.chance.randrange(4) for stream in self.streams}
        asyncio.get_running_loop().call_soon(self.region._coordinator.levels.learn, levels)

    def disturb(self, shard):
        if self.chance.random() < 0.5:
            shard.raise_epoch(shard.epoch)
        else:
            self.region.leases._lose([shard])
