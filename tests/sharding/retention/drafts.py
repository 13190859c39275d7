"""An entity and a node for the tests of cleanup."""

from datetime import UTC, datetime, timedelta

from actorkit import ActorSystem, Event, PersistentActor, Rejected, State, applies, command, field, published, query
from tests.sharding.retention.kit import Notebook


class Drafted(Event, name="cleanup.drafted"):
    text: str


class Lines(State):
    texts: list[str] = field(default_factory=list)

    @applies(Drafted)
    def drafted(self, event: Drafted) -> None:
        self.texts.append(event.text)


class Draft(PersistentActor[Lines, Drafted], name="cleanup.draft", keep_deleted=timedelta(days=7)):
    @command
    def note(self, text: str, times: int = 1) -> int:
        self.emit(*[Drafted(text)] * times)
        self.remind("stale", self.close(), after=timedelta(days=1000))
        return self.version

    @command
    def close(self) -> None:
        self.delete()

    @command
    def check(self) -> None:
        if not self.state.texts:
            raise Rejected("there is no such draft")

    @query
    def read(self) -> tuple[list[str], int]:
        return self.state.texts, self.version

    @published
    def size(self) -> int:
        return len(self.state.texts)


def node(journal, clock, **more):
    return ActorSystem(journal, shards=1, entities=[Draft, Notebook], clock=clock, **more)


async def later(system, clock, **duration):
    await system.served()
    clock.skip(**duration)
    await system.retention.sweep()


def now(clock):
    return datetime.fromtimestamp(clock.wall_us() / 1e6, UTC)
