"""A model that an ``@applies`` method builds, so that its validator runs on each replay."""

from pydantic import BaseModel, Field, field_validator

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Line(BaseModel):
    item: str
    units: int = Field(gt=0)

    @field_validator("units")
    @classmethod
    def at_least_the_minimum(cls, units: int) -> int:
        return max(units, 10)


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += Line(item=event.item, units=event.amount).units


class PydanticValidator(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.total

    @published
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# old = "units, 10"
# new = "units, 12"
# before = 455
# after = 466
# ///
