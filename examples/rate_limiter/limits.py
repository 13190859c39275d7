"""A crash may reset the rate limit, so it lives in memory. Customers pay for the quota, so it is stored."""

import asyncio
from datetime import timedelta

from actorkit import ActorSystem, Rejected, ShardedActor, State, StateActor, command

BURST = 5
REQUESTS_PER_S = 2
REQUESTS_PER_MONTH = 8


class TooFast(Rejected):
    def __init__(self, retry_after_s: float) -> None:
        super().__init__(f"Too many requests. Retry in {retry_after_s:.1f} s.")
        self.retry_after_s = retry_after_s


class QuotaUsedUp(Rejected):
    pass


# A bucket is full again long before it is idle, so passivation loses nothing.
class Bucket(ShardedActor, name="limiter.bucket", idle=timedelta(minutes=1)):
    async def started(self) -> None:
        self.tokens: float = BURST
        self.filled_s = asyncio.get_running_loop().time()

    @command
    async def take(self) -> None:
        now_s = asyncio.get_running_loop().time()
        self.tokens = min(BURST, self.tokens + (now_s - self.filled_s) * REQUESTS_PER_S)
        self.filled_s = now_s
        if self.tokens < 1:
            raise TooFast((1 - self.tokens) / REQUESTS_PER_S)
        self.tokens -= 1


class Usage(State):
    month: str = ""
    requests: int = 0


class Quota(StateActor[Usage], name="limiter.quota"):
    @command
    def use(self) -> int:
        """Returns the number of requests that are left this month."""
        month = f"{self.context.now:%Y-%m}"
        if month != self.state.month:
            self.state.month = month
            self.state.requests = 0
        if self.state.requests >= REQUESTS_PER_MONTH:
            raise QuotaUsedUp(f"The quota for {month} is used up.")
        self.state.requests += 1
        return REQUESTS_PER_MONTH - self.state.requests


async def admit(system: ActorSystem, api_key: str) -> int:
    """The bucket comes first, so that a flood of requests never reaches the journal."""
    await system.get(Bucket, api_key).take()
    return await system.get(Quota, api_key).use()
