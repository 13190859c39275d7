"""A projection that records its events, and a function that runs a projection until it has caught up."""

from actorkit.projection import AtLeastOnce, Cause, Projections, on
from tests.projection.boxes import ask
from tests.sharding.retention.kit import Notebook, Noted, Sizes


class Hook(AtLeastOnce, name="history_hook", entities=[Notebook], everything=True):
    def __init__(self):
        self.sent, self.failing = [], set()
        self.unique_ids = set()

    @on(Noted)
    async def noted(self, event: Noted, cause: Cause) -> None:
        if event.text in self.failing:
            raise ConnectionError
        self.sent.append((cause.id.partition("/")[2], event.text))
        self.unique_ids.add(cause.unique_id)


async def follow(shop, declared, *, url=None, tables=None):
    async with Projections(url or shop.url, tables or shop.tables, [declared]) as projections:
        await projections.caught_up(declared)
        if declared is Sizes:
            return dict(await ask(projections, "SELECT notebook, notes FROM retention_sizes"))
        return None
