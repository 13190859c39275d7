"""A ``StateActor`` whose view reads a property, and settings with a port."""

import os
from types import SimpleNamespace

from actorkit import State, StateActor, command, published, query

settings = SimpleNamespace(port=os.environ.get("SHOP_PORT"), quota=1_000)


class Usage(State):
    used: int = 0

    @property
    def share(self) -> int:
        return 100 * self.used // settings.quota


class StateActorProperty(StateActor[Usage]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.state.used += amount

    @query
    def result(self) -> int:
        return self.state.share

    @published
    def summary(self) -> int:
        return self.state.share


# /// catalogue
# old = "100 * self.used"
# new = "1_000 * self.used"
# before = 43
# after = 431
# ///
