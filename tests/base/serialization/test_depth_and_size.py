"""The limits on how deep a value may be, and on how much one command may store."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, ClassVar

import msgspec
import pytest

from actorkit import ActorSystem, Event, HandlerFailed, PersistentActor, State, applies, command, query
from actorkit._base.serialization.encoding import DEPTH_MAX
from actorkit.clock import SystemClock
from actorkit.errors import ValueTooLarge
from actorkit.problems import Problem

pytestmark = pytest.mark.thorough


class Link(msgspec.Struct):
    inner: Link | None = None


@dataclass
class Branch:
    inner: Branch | None = None


class Planted(Event):
    link: Link | None = None
    branch: Branch | None = None
    anything: Any = None


class Garden(State):
    last: Planted | None = None

    @applies(Planted)
    def planted(self, event: Planted) -> None:
        self.last = event


class Nursery(PersistentActor[Garden, Planted], name="depth-nursery"):
    @command
    def plant(self, link: Link | None = None, branch: Branch | None = None, anything: Any = None) -> None:
        self.emit(Planted(link, branch, anything))

    @command
    def number(self, numbers: list[int]) -> None:
        pass

    @command
    def grow(self, levels: int) -> None:
        self.emit(Planted(nested(Link, levels)))

    @command
    def swell(self, size: int) -> None:
        self.emit(Planted(anything="x" * size))

    @command
    def answer(self, levels: int) -> Link:
        return nested(Link, levels)

    @command
    def fill(self, kind: str, count: int) -> None:
        large = bytes(900_000)
        self.emit(Planted())
        with suppress(TypeError):
            for number in range(count):
                if kind == "events":
                    self.emit(Planted(anything=large))
                elif kind == "messages":
                    self.send(self.get(Nursery, "other").plant(anything=large))
                elif kind == "cancellations":
                    self.forget(f"{number:900000}")
                else:
                    self.remind(str(number), self.plant(anything=large), after=timedelta(days=1))

    @query
    def last(self) -> Planted | None:
        return self.state.last

    @query
    def events(self) -> int:
        return self.version


def nested(wrap: Callable[[Any], Any], levels: int) -> Any:
    value = None
    for _ in range(levels):
        value = wrap(value)
    return value


SHAPES = pytest.mark.parametrize(
    ("parameter", "wrap"),
    [
        ("link", Link),
        ("branch", Branch),
        ("anything", lambda inner: [inner]),
        ("anything", lambda inner: {"name": "x", "inner": inner}),
    ],
)


@SHAPES
async def test_an_argument_at_the_limit_is_stored_and_one_level_more_is_refused(
    parameter: str, wrap: Callable[[Any], Any]
) -> None:
    deepest = nested(wrap, DEPTH_MAX - 1)  # the call, or the event, is the first level
    async with ActorSystem() as system:
        nursery = system.get(Nursery, "n")
        for _ in range(2):
            await nursery.plant.options(idempotency_key="k")(**{parameter: deepest})
        assert getattr(await nursery.last(), parameter) == deepest
        for too_deep in (wrap(deepest), nested(wrap, 250), nested(wrap, 100_000)):
            with pytest.raises(ValueTooLarge, match=r"Nursery\.plant: .* 200 levels"):
                await nursery.plant(**{parameter: too_deep})
        assert await nursery.events() == 1


async def test_a_value_that_contains_itself_or_is_deep_in_a_flat_type_is_refused() -> None:
    ring: list[Any] = []
    ring += [ring, ring]
    async with ActorSystem() as system:
        for numbers in (ring, nested(lambda inner: [inner], 100_000)):
            with pytest.raises(ValueTooLarge, match="200 levels"):
                await system.get(Nursery, "n").number(numbers)


@pytest.mark.parametrize("levels", [250, 100_000])
async def test_an_event_or_a_reply_that_is_too_deep_fails_its_command(levels: int) -> None:
    async with ActorSystem() as system:
        nursery = system.get(Nursery, "n")
        for handler in (nursery.grow, nursery.answer):
            with pytest.raises(HandlerFailed, match="200 levels"):
                await handler(levels)
        assert await nursery.events() == 0


async def test_a_deeper_event_that_an_earlier_release_stored_is_still_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"sqlite:///{tmp_path}/garden.db"
    with monkeypatch.context() as earlier:
        earlier.setattr("actorkit._base.serialization.encoding.DEPTH_MAX", 1_000)
        async with ActorSystem(url) as system:
            await system.get(Nursery, "n").grow(300)
    async with ActorSystem(url) as system:
        assert await system.get(Nursery, "n").last() == Planted(nested(Link, 300))


@pytest.mark.parametrize("kind", ["events", "messages", "reminders"])
async def test_a_command_that_stores_too_much_keeps_nothing_even_if_it_catches_the_error(kind: str) -> None:
    async with ActorSystem() as system:
        nursery = system.get(Nursery, "n")
        with pytest.raises(HandlerFailed, match="32000000 bytes"):
            await nursery.fill(kind, 36)
        assert await nursery.events() == 0
        await nursery.fill(kind, 35)
        assert await nursery.events() == (36 if kind == "events" else 1)


async def test_cancelled_reminders_count_towards_the_size_of_a_command() -> None:
    async with ActorSystem() as system:
        with pytest.raises(HandlerFailed, match="32000000 bytes"):
            await system.get(Nursery, "n").fill("cancellations", 36)


async def test_an_event_beyond_a_limit_is_not_called_a_wrong_type() -> None:
    async with ActorSystem() as system:
        nursery = system.get(Nursery, "n")
        for call, limit in ((nursery.swell(1_100_000), "limit .*1000000"), (nursery.grow(250), "200 levels")):
            with pytest.raises(HandlerFailed, match=rf"ValueTooLarge: .*Planted .*{limit}") as failed:
                await call
            assert isinstance(failed.value.__cause__, ValueTooLarge)
            assert "declared type" not in str(failed.value)


class SlowNursery(Nursery, name="depth-slow-nursery"):
    runs: ClassVar[int] = 0

    @command
    def fill_slowly(self) -> None:
        SlowNursery.runs += 1
        JumpingClock.ahead_s += 60
        for _ in range(36):
            self.emit(Planted(anything=bytes(900_000)))


class JumpingClock(SystemClock):
    ahead_s = 0.0

    def lease_s(self) -> float:
        return super().lease_s() + JumpingClock.ahead_s


@pytest.mark.short_lease
async def test_a_command_that_outlasts_the_lease_on_its_way_to_the_limit_reports_the_limit(tmp_path: Path) -> None:
    async with ActorSystem(f"sqlite:///{tmp_path}/garden.db", shards=1, clock=JumpingClock()) as system:
        nursery = system.get(SlowNursery, "n")
        assert await nursery.events() == 0
        with pytest.raises(HandlerFailed, match="32000000 bytes"):
            await nursery.fill_slowly.options(deadline_s=0.001)()
        assert await nursery.events() == 0
    assert SlowNursery.runs == 1


async def test_an_argument_beyond_a_limit_is_a_413_for_http_clients() -> None:
    async with ActorSystem() as system:
        with pytest.raises(TypeError, match="too large") as refused:
            await system.get(Nursery, "n").plant(anything="x" * 1_100_000)
    assert Problem.of(refused.value).status == 413
