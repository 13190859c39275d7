"""Purses that take part in transactions."""

from datetime import timedelta

from actorkit import Event, PersistentActor, Rejected, Run, State, applies, command, query, workflow


class PurseChanged(Event):
    cents: int


class Coins(State):
    cents: int = 0

    @applies(PurseChanged)
    def changed(self, event: PurseChanged) -> None:
        self.cents += event.cents


class Purse(PersistentActor[Coins, PurseChanged], name="purse", keep_deleted=timedelta(days=1)):
    @command
    def put(self, cents: int, times: int = 1) -> None:
        self.emit(*[PurseChanged(cents)] * times)

    @command
    def take(self, cents: int) -> None:
        if cents > self.state.cents:
            raise Rejected("The purse has too little.")
        self.emit(PurseChanged(-cents))

    @command
    def tip(self, other: str) -> None:
        self.send(self.get(Purse, other).put(1))
        self.remind("interest", self.put(1), after=timedelta(days=1))

    @command
    def discard(self) -> None:
        self.delete()

    @query
    def cents(self) -> int:
        return self.state.cents


@workflow
async def purse_moves(run: Run, source: str, target: str) -> None:
    for cents in (1, 2):
        await run.atomically(run.get(Purse, source).take(cents), run.get(Purse, target).put(cents))
