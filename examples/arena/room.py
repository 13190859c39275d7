"""The room: players walk to where they click, and collect a coin."""

import math
from random import uniform

from msgspec import Struct

from actorkit import Rejected, ShardedActor, State, command, field, query

PLAYERS_MAX = 50
STEP = 1.5
"""How far a player walks in one tick. The field is 100 by 100."""


class Player(Struct, frozen=True):
    x: float = 50
    y: float = 50
    score: int = 0


class World(State):
    players: dict[str, Player] = field(default_factory=dict[str, Player])
    coin: tuple[float, float] = (25, 25)


class Scene(Struct, frozen=True):
    """A first value has all players who are present. A later one has those who have changed, or None for a leaver."""

    players: dict[str, Player | None]
    coin: tuple[float, float]


class Room(ShardedActor[World], name="arena.room"):
    def started(self) -> None:
        self.goals: dict[str, tuple[float, float] | None] = {}  # Who is present. Each join fills it again.
        self.timers.every("tick", 0.05, self.tick)
        self.timers.every("save", 2, self.save)

    @query
    def watch(self, name: str) -> Scene:
        players = self.state.players
        if name not in self.goals:
            if len(self.goals) >= PLAYERS_MAX:
                raise Rejected("The room is full.")
            if name not in players and len(players) >= PLAYERS_MAX:
                del players[next(each for each in players if each not in self.goals)]
            self.goals[name] = None
            self.watch.publish(Scene({name: players.setdefault(name, Player())}, self.state.coin))
        return Scene({each: players[each] for each in self.goals}, self.state.coin)

    @watch.left
    def leave(self, name: str) -> None:
        del self.goals[name]
        self.watch.publish(Scene({name: None}, self.state.coin))

    @command
    def walk(self, name: str, x: float, y: float) -> None:
        if name in self.goals:
            self.goals[name] = x, y

    def tick(self) -> None:
        moved: dict[str, Player | None] = {}
        for name, goal in self.goals.items():
            if goal is not None and goal != (self.state.players[name].x, self.state.players[name].y):
                moved[name] = self.step(name, *goal)
        if moved:
            self.watch.publish(Scene(moved, self.state.coin))

    def step(self, name: str, x: float, y: float) -> Player:
        old = self.state.players[name]
        share = STEP / math.dist((old.x, old.y), (x, y))
        if share < 1:
            x = old.x + (x - old.x) * share
            y = old.y + (y - old.y) * share
        score = old.score
        if math.dist((x, y), self.state.coin) < 4:
            score += 1
            self.state.coin = uniform(5, 95), uniform(5, 95)  # noqa: S311 - a game
        self.state.players[name] = Player(x, y, score)
        return self.state.players[name]
