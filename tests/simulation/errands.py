"""What entities have done for them: messages to each other, and reminders (promise P14).

Porters tell each other numbers, and are reminded of some. Some messages are refused by their receivers, some fail for a
while, some are answered; reminders are moved, taken back, refused, or set again when they come due. Each porter keeps a
diary of what it has sent and heard, planned and done. So in the end the journal alone says whether everything has
arrived: once, in order, and not before its time.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from random import Random
from typing import Any, NamedTuple

import msgspec

from actorkit import Event, PersistentActor, Rejected, State, applies, command
from actorkit.errors import CallError, OutcomeUnknown
from actorkit.journal.protocols import Recorded, Store
from actorkit.journal.records import RefusedCall
from actorkit.persistence.records import decode_stored_call
from actorkit.testing.checkers import Operation, Outcome, Recorder, Violation
from actorkit.testing.simulation.clients import Client
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.world import World

__all__ = ["Errands", "Line", "Porter", "Written", "check_errands", "diaries"]

_PORTERS = ("a", "b", "c", "d")
_REMINDERS = ("eat", "pay")
_ATTEMPTS_MAX = 6
_NUMBERS_EACH = 10
"""How many messages and reminders may come of one command."""
_LATE_US = 2_000_000
_UNANNOUNCED = ("silent", "for another")
"""Messages of which their sender has written no line when it sent them."""
_LONG_AFTER_S = 12 * 3600
"""In the end all clocks show the same time, which is so much later than any of them has shown."""
_ARRIVED_AFTER_S = 60.0
"""How long everything may take then."""


# ----------------------------------------------------------------------------------------------------------- entities


class Line(Event, name="line"):
    """One line of a diary."""

    what: str
    """``told`` and ``heard`` a message; ``planned``, ``dropped`` and ``rang`` a reminder."""
    who: str
    """The other porter, or the name of the reminder."""
    number: int = 0
    kind: str = ""
    at_us: int = 0
    """When a reminder is due."""


class Diary(State):
    """The events themselves are what is looked at."""

    lines: int = 0

    @applies(Line)
    def written(self, event: Line) -> None:
        self.lines += 1


class Porter(PersistentActor[Diary, Line], name="porter"):
    """Sends, hears and is reminded. Commands return the number of the last line that they have written."""

    @command
    def tell(self, others: list[str], number: int, kind: str) -> int:
        """Sends numbers from this one on, one to each."""
        for each, other in enumerate(others, number):
            self._tell(other, each, kind)
        return self.version

    def _tell(self, other: str, number: int, kind: str) -> None:
        self.emit(Line("told", other, number, kind))
        ready_us = self.context.now_us + _LATE_US
        self.send(self.get(Porter, other).hear(self.entity_id, number, kind, ready_us))

    @command
    def tell_in_silence(self, other: str, number: int) -> None:
        """Sends a message, and writes nothing."""
        self.send(self.get(Porter, other).hear(self.entity_id, number, "silent", 0))

    @command
    def hear(self, sender: str, number: int, kind: str, ready_us: int) -> None:
        self.emit(Line("heard", sender, number, kind))
        self._misbehave(kind, ready_us)
        if kind == "answered":
            self._tell(sender, number, "answer")

    @command
    def plan(self, name: str, number: int, kind: str, delay_ms: int) -> int:
        """Sets or moves a reminder."""
        self._plan(name, number, kind, delay_ms)
        return self.version

    def _plan(self, name: str, number: int, kind: str, delay_ms: int) -> None:
        at_us = self.context.now_us + delay_ms * 1000
        self.emit(Line("planned", name, number, kind, at_us))
        if kind == "for another":
            porter = self.get(Porter, _PORTERS[number // _NUMBERS_EACH % len(_PORTERS)])
            call = porter.hear(self.entity_id, number, kind, 0)
        else:
            call = self.ring(name, number, kind, at_us + _LATE_US)
        self.remind(name, call, after=timedelta(milliseconds=delay_ms))

    @command
    def ring(self, name: str, number: int, kind: str, ready_us: int) -> None:
        """A reminder has come due."""
        self.emit(Line("rang", name, number, kind))
        self._misbehave(kind, ready_us)
        if kind == "again":
            self._plan(name, number + 1, "", 500)

    @command
    def drop(self, name: str) -> int:
        """Takes a reminder back."""
        self.emit(Line("dropped", name))
        self.forget(name)
        return self.version

    def _misbehave(self, kind: str, ready_us: int) -> None:
        if kind == "refused":
            raise Rejected("such things are refused here")
        if kind == "late" and self.context.now_us < ready_us:
            raise RuntimeError("injected: it is too early")


# ------------------------------------------------------------------------------------------------------------ checker


class Written(NamedTuple):
    """A line, and where it stands."""

    sequence: int
    time_us: int
    line: Line


def diaries(streams: Mapping[str, list[Recorded]]) -> dict[str, list[Written]]:
    """What each porter has written, by its id."""
    decode = msgspec.msgpack.Decoder(Line).decode
    return {
        name.partition("/")[2]: [
            Written(event.sequence, event.time_us, decode(event.payload)) for event in events if event.type == "line"
        ]
        for name, events in streams.items()
        if name.startswith("porter/")
    }


def check_errands(
    streams: Mapping[str, list[Recorded]], refused: Sequence[RefusedCall], operations: Sequence[Operation]
) -> Iterator[Violation]:
    """P14: everything that was sent has arrived once and in order, every reminder has come due once and not too early.

    Only for a journal that owes nothing any more.
    """
    all = diaries(streams)
    numbers = Counter(
        (each.sender.partition("/")[2], msgspec.msgpack.decode(decode_stored_call(each.call).arguments)["number"])
        for each in refused
        if each.sender.startswith("porter/")
    )
    for (sender, number), count in numbers.items():
        if count > 1:
            yield Violation("P14", f"porter/{sender}", f"{number} was refused {count} times")
    lines = [line for diary in all.values() for _, _, line in diary]
    done = {line.number for line in lines if line.what == "heard" and line.kind == "for another"}
    for sender in all:
        done_here = done | {number for who, number in numbers if who == sender}
        yield from _check_reminders(f"porter/{sender}", all[sender], done_here)
        for receiver in all:
            sent = [line for _, _, line in all[sender] if line.what == "told" and line.who == receiver]
            heard = [line for _, _, line in all[receiver] if line.what == "heard" and line.who == sender]
            arrived = [line.number for line in heard if line.kind not in _UNANNOUNCED]
            if arrived != (wanted := [line.number for line in sent if line.kind != "refused"]):
                what = f"porter/{receiver} has heard {arrived}, and was told {wanted}"
                yield Violation("P14", f"porter/{sender}", what)
            for line in sent:
                if line.kind == "refused" and (sender, line.number) not in numbers:
                    yield Violation("P14", f"porter/{sender}", f"the refusal of {line.number} is nowhere to be found")
    yield from _check_unannounced(lines, operations)


def _check_reminders(subject: str, diary: Sequence[Written], done: set[int]) -> Iterator[Violation]:
    """``done``: those of which the diary has no line, since they were refused, or were for somebody else."""
    current: dict[str, Line] = {}
    for sequence, time_us, line in diary:
        if line.what == "planned":
            current[line.who] = line
        elif line.what == "dropped":
            current.pop(line.who, None)
        elif line.what == "rang":
            planned = current.pop(line.who, None)
            if planned is None or planned.number != line.number:
                was = "nothing" if planned is None else planned.number
                yield Violation("P14", subject, f"{line.who} {line.number} rang in event {sequence}; planned was {was}")
            elif time_us < planned.at_us:
                early_us = planned.at_us - time_us
                yield Violation("P14", subject, f"{line.who} {line.number} rang {early_us} µs too early")
    for name, line in current.items():
        if line.kind not in ("refused", "for another") or line.number not in done:
            yield Violation("P14", subject, f"{name} {line.number} has never come due")


def _check_unannounced(lines: Sequence[Line], operations: Sequence[Operation]) -> Iterator[Violation]:
    heard = Counter(line.number for line in lines if line.what == "heard" and line.kind in _UNANNOUNCED)
    for number, count in heard.items():
        if count > 1:
            yield Violation("P14", "unannounced messages", f"{number} was heard {count} times")
    outcomes: dict[int, set[Outcome]] = {}
    for operation in operations:
        if operation.name == "tell_in_silence":
            outcomes.setdefault(operation.arguments[1], set()).add(operation.outcome)
    for number, known in outcomes.items():
        least, most = Outcome.REPLIED in known, known != {Outcome.NOT_EXECUTED}
        if not least <= min(heard[number], 1) <= most:
            what = f"{number} was heard {heard[number]} times, and its sender was told {[each.value for each in known]}"
            yield Violation("P14", "unannounced messages", what)


# ----------------------------------------------------------------------------------------------------------- workload


class Errands:
    """The callers. After ``story`` and once nothing goes wrong any more, ``all_done`` waits until nothing is owed."""

    def __init__(self, world: World, recorder: Recorder, *, operations: int) -> None:
        self._world = world
        self._recorder = recorder
        self._operations = operations
        self._numbers = 0

    async def story(self) -> None:
        world = self._world
        clients = [world.client(f"errands-{n}") for n in (1, 2)]
        tasks = [
            world.loop.create_task(world.spawn(client.process, self._client(client), name=client.name))
            for client in clients
        ]
        for task in tasks:
            await task

    async def _client(self, client: Client) -> None:
        random = stream(self._world.seed, f"{client.name}/work")
        for _ in range(self._operations):
            await self._sleep(random.random() * 0.6)
            await self._call(client, random.choice(_PORTERS), *self._drawn(random), random)

    def _drawn(self, random: Random) -> tuple[str, tuple[Any, ...]]:
        self._numbers += _NUMBERS_EACH
        number, kind = self._numbers, random.random()
        if kind < 0.5:
            others = [random.choice(_PORTERS) for _ in range(random.randint(1, 4))]
            return "tell", (others, number, random.choice(["", "", "", "answered", "refused", "late"]))
        if kind < 0.6:
            return "tell_in_silence", (random.choice(_PORTERS), number)
        name = random.choice(_REMINDERS)
        if kind < 0.9:
            delay_ms = random.choice([0, 100, 1000, 5000])
            return "plan", (name, number, random.choice(["", "", "again", "refused", "late", "for another"]), delay_ms)
        return "drop", (name,)

    async def _call(self, client: Client, id: str, name: str, args: tuple[Any, ...], random: Random) -> None:
        """One command, which is repeated under its key until its outcome is known, or its client has had enough."""
        key = random.randbytes(6).hex() if random.random() < 0.5 else None
        for _ in range(_ATTEMPTS_MAX):
            number = self._recorder.invoke(
                client.name,
                f"porter/{id}",
                name,
                args,
                at_us=self._now_us(),
                key=key,
                command_id=client.next_command_id,
            )
            try:
                reply = await getattr(client.get(Porter, id), name).options(idempotency_key=key, deadline_s=4.0)(*args)
            except CallError as error:
                self._recorder.failed(number, error, at_us=self._now_us())
                if key is None and isinstance(error, OutcomeUnknown):
                    return
                await self._sleep(0.05 + random.random())
            else:
                self._recorder.replied(number, reply, at_us=self._now_us())
                return

    def _now_us(self) -> int:
        return int(self._world.loop.now_s * 1e6)

    async def _sleep(self, seconds: float) -> None:
        await self._world.sleep_until(self._world.loop.now_s + seconds)

    async def all_done(self) -> Iterator[Violation]:
        """Makes everything due, and waits until it has arrived; returns what has not."""
        world = self._world
        latest_us = max(node.clock.wall_us() for node in world.nodes)
        for node in world.nodes:
            node.clock.jump(_LONG_AFTER_S + (latest_us - node.clock.wall_us()) / 1e6)
        ends_s = world.loop.now_s + _ARRIVED_AFTER_S
        while (owed := await _owed(world.stored)) and world.loop.now_s < ends_s:
            await self._sleep(0.5)
        return (Violation("P14", "the journal", f"it still owes {each}") for each in owed)


async def _owed(store: Store) -> list[str]:
    page = await store.read_due(range(store.shards), until_us=1 << 62, limit=10, skip=())
    return [f"{due.stream} → {due.name} ({len(due.calls)} calls, {due.tries} tries)" for due in page.items]
