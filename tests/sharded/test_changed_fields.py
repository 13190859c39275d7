"""A turn checks only the fields of a large state that it has changed, and still finds each wrong value."""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Annotated, Any

import msgspec
import pytest

from actorkit import ActorFailed, ShardedActor, State, command, field, query
from tests.sharded.actors import hooks

pytestmark = pytest.mark.thorough
made = []


@dataclass
class Score:
    points: int = 0

    def __post_init__(self):
        made.append(self)


class Board(State, rename="camel"):
    view_count: Annotated[int, msgspec.Meta(ge=0)] = 0
    day: date | None = None
    seen: datetime | None = None
    anything: Any = None
    scores: dict[str, Score] = field(default_factory=lambda: {f"user{number}": Score() for number in range(300)})


class Game(ShardedActor[Board], name="tests.changed-game"):
    @command
    def play(self) -> None:
        self.state.view_count += 1
        hooks.get("play", bool)(self.state)

    @query
    def views(self) -> int:
        return self.state.view_count


class CappedBoard(Board):
    def __post_init__(self):
        if self.view_count > 1:
            raise ValueError("too many views")


class CappedGame(ShardedActor[CappedBoard], name="tests.changed-capped-game"):
    @command
    def play(self) -> None:
        self.state.view_count += 1


async def test_a_counter_costs_no_copy_of_another_field(system):
    game = system.get(Game, "g")
    await game.play()
    made.clear()
    for _ in range(10):
        await game.play()
    assert made == []
    assert await game.views() == 11


def nested(depth):
    value = 0
    for _ in range(depth):
        value = [value]
    return value


WRONG = {
    "a class": ("view_count", "1"),
    "a constraint": ("view_count", -1),
    "text for a date": ("day", "2030-01-01"),
    "a datetime that would become text": ("anything", datetime(2030, 1, 1, tzinfo=UTC)),
    "too deep": ("anything", nested(200)),
    "too large": ("anything", "x" * 256_000),
    "unset": ("day", msgspec.UNSET),
    "an item": ("scores", {str(number): Score("many") for number in range(300)}),
}


@pytest.mark.parametrize(("name", "value"), WRONG.values(), ids=WRONG)
async def test_a_wrong_value_fails_its_call_and_is_undone(system, name, value):
    game = system.get(Game, "g")
    await game.play()
    hooks["play"] = lambda state: setattr(state, name, value)
    with pytest.raises(ActorFailed):
        await game.play()
    assert await game.views() == 1


async def test_a_state_that_checks_itself_is_checked_whole(system):
    game = system.get(CappedGame, "g")
    await game.play()
    with pytest.raises(ActorFailed, match="too many views"):
        await game.play()
