"""An actor to follow, a follower that records, and the check of the rule."""

import asyncio
import itertools
from contextlib import aclosing

import msgspec

from actorkit import Rejected, ShardedActor, State, command, current_context, field, query

published = {}
"""What each instance has published, by its id and its fencing token. Each entry is the receiver and the value."""
departures = []


class Line(msgspec.Struct, frozen=True):
    fence: int
    number: int
    """The position in ``published``. A first value has that of the next entry."""
    text: str = ""


class Minutes(State):
    texts: list[str] = field(default_factory=list)


class Stage(ShardedActor[Minutes]):
    def started(self) -> None:
        self.lines = published.setdefault((self.entity_id, self.fence), [])
        self.items = []
        self.ticks = 0
        if self.entity_id.startswith("ticking"):
            self.timers.every("tick", 0.1, self.tick)

    def tick(self):
        self.ticks += 1
        self.tell("tick")
        self.tell("secret", to=f"user-{self.ticks % 3}")

    def tell(self, text, to=None):
        line = Line(self.fence, len(self.lines), text)
        self.lines.append((to, line))
        if to is None:
            self.watch.publish(line)
        else:
            self.watch.publish(line, name=to)

    @query
    def watch(self, name: str, padding: int = 0) -> Line:
        if name == "banned" or f"ban {name}" in self.state.texts:
            raise Rejected("You are banned.")
        text = current_context().get("user") or ",".join(self.state.texts)
        return Line(self.fence, len(self.lines), text + "x" * padding)

    @watch.left
    def leave(self, name: str, padding: int) -> None:
        departures.append(name)
        if name == "clumsy":
            raise ValueError("a bug")

    @command
    def say(self, text: str, to: str | None = None) -> None:
        self.state.texts.append(text)
        self.tell(text, to)

    @command
    def flood(self, count: int, size: int) -> None:
        for _ in range(count):
            self.tell("x" * size)

    @command
    def say_and_fail(self, text: str) -> None:
        self.state.texts.append(text)
        self.tell(text)
        raise ValueError("a bug")

    @command
    def restart(self) -> None:
        self.stop()

    @query
    async def slowly(self, name: str) -> int:
        await asyncio.sleep(1)
        return 0

    @slowly.left
    async def leave_slowly(self, name: str) -> None:
        await asyncio.sleep(1)
        departures.append(name)

    @query
    def basket(self, tags: list[str]) -> list[str]:
        tags.append("changed by the query")
        return self.items

    @command
    def add(self, item: str, tags: list[str]) -> None:
        self.items.append(item)
        self.basket.publish(self.items, tags=tags)
        self.items.append("after publish")


class Follower:
    """Follows `Stage.watch` in a task of the running node."""

    def __init__(self, system, id="s", name="ann", *, padding=0, pause_s=0):
        self.id = id
        self.name = name
        self.updates = []
        self.error = None
        self.task = asyncio.create_task(self._read(system.get(Stage, id).watch.follow(name, padding), pause_s))

    async def _read(self, updates, pause_s):
        try:
            async with aclosing(updates):
                async for update in updates:
                    self.updates.append(update)
                    if pause_s:
                        await asyncio.sleep(pause_s)
        except Exception as error:  # noqa: BLE001 - the test looks at it
            self.error = error

    @property
    def firsts(self):
        return [update.value.text for update in self.updates if update.is_first]

    @property
    def texts(self):
        return [update.value.text for update in self.updates if not update.is_first]

    def check_rule(self):
        """After each first value come the lines that its instance has published for this follower, without a gap."""
        due = None
        for update in self.updates:
            line = update.value
            if update.is_first:
                later = published[self.id, line.fence][line.number :]
                due = (each for to, each in later if to in (None, self.name))
            else:
                assert due is not None, "the first update is a first value"
                assert line == next(due, None), f"{self.name} has missed a value, or has got a wrong one"


async def id_on(cluster, node, prefix="s"):
    """Return the id of a stage that a simulated node owns."""
    ids = (f"{prefix}{number}" for number in itertools.count())
    return await cluster.on(node, lambda system: next(id for id in ids if system.owner_of(Stage, id) == system.node))


def follow(cluster, node, *args, **kwargs):
    return cluster.on(node, lambda system: Follower(system, *args, **kwargs))
