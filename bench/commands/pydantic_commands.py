"""Commands per second with a Pydantic argument and event, against the same fields in a msgspec struct."""

import asyncio
import json
import time
from typing import Any

import msgspec
from pydantic import BaseModel

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from bench.measure import interleaved, result, scratch

ENTITIES = 1_000
COMMANDS_EACH = 15
TARGET = 0.6


class ModelOrder(BaseModel):
    buyer: str
    seats: int
    note: str | None = None


class StructOrder(msgspec.Struct):
    buyer: str
    seats: int
    note: str | None = None


class ModelOrdered(Event):
    order: ModelOrder


class StructOrdered(Event):
    order: StructOrder


class Sold(State):
    seats: int = 0

    @applies(ModelOrdered)
    def model_ordered(self, event: ModelOrdered) -> None:
        self.seats += event.order.seats

    @applies(StructOrdered)
    def struct_ordered(self, event: StructOrdered) -> None:
        self.seats += event.order.seats


class BoxOffice(PersistentActor[Sold, ModelOrdered | StructOrdered]):
    @command
    def with_model(self, order: ModelOrder) -> None:
        self.emit(ModelOrdered(order))

    @command
    def with_struct(self, order: StructOrder) -> None:
        self.emit(StructOrdered(order))


async def _measure(url: str) -> dict[str, Any]:
    async with ActorSystem(url) as system:
        offices = [system.get(BoxOffice, str(number)) for number in range(ENTITIES)]

        async def rate(handler: str, order: Any) -> float:
            async def caller(office: Any) -> None:
                for _ in range(COMMANDS_EACH):
                    await getattr(office, handler)(order)

            begin_s = time.perf_counter()
            await asyncio.gather(*map(caller, offices))
            return ENTITIES * COMMANDS_EACH / (time.perf_counter() - begin_s)

        values, floors = await interleaved(
            lambda: rate("with_model", ModelOrder(buyer="ann", seats=2)),
            lambda: rate("with_struct", StructOrder("ann", 2)),
            rounds=3,
        )
    return result("commands with a Pydantic argument and event, against structs", "1/s", values, floors, target=TARGET)


def run() -> dict[str, Any]:
    with scratch() as directory:
        return actorkit.run(_measure(f"sqlite:///{directory / 'journal.db'}"))


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
