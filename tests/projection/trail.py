"""Entities that call each other in turn, and an ordered projection of their events."""

from datetime import timedelta

import sqlalchemy as sa

from actorkit import Event, PersistentActor, State, applies, command
from actorkit.projection import Projection, on


class Hopped(Event, name="ordered.hopped"):
    chain: int
    step: int


class Nothing(State):
    @applies(Hopped)
    def hopped(self, event: Hopped) -> None: ...


class Stone(PersistentActor[Nothing, Hopped], name="ordered.stone"):
    @command
    def hop(self, chain: int, step: int, more: int = 0) -> None:
        self.emit(Hopped(chain, step))
        if more:
            self.send(self.get(Stone, f"{chain}-{step + 1}").hop(chain, step + 1, more - 1))

    @command
    def plan_hop(self, chain: int, step: int, after_s: int) -> None:
        self.remind("hop", self.get(Stone, f"{chain}-{step}").hop(chain, step), after=timedelta(seconds=after_s))


async def call_in_turn(system, chain, steps=range(4)):
    for step in steps:
        await system.get(Stone, f"{chain}-{step}").hop(chain, step)


class Trail(Projection, ordered=True):
    rows = sa.Table("trail", sa.MetaData(), sa.Column("n", sa.Integer), sa.Column("step", sa.Integer))
    fails_at = None

    @on(Hopped)
    async def hopped(self, event: Hopped, db) -> None:
        await db.execute(sa.text(f"INSERT INTO {self.rows} SELECT count(*), {event.step} FROM {self.rows}"))
        if event.step == self.fails_at:
            raise ValueError("broken")
