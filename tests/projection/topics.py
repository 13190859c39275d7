"""What the tests of the Kafka sink share, whichever broker they use."""

import asyncio

import pydantic

from actorkit.projection import on
from actorkit.projection.kafka import CloudEvent, KafkaSink
from tests.projection.boxes import Box, Put
from tests.support.waiting import until

CARD = "4000123412349999"
SHOWN = b'{"cardNumber":"****9999","length":16}'


class Payment(pydantic.BaseModel):
    card_number: str = pydantic.Field(serialization_alias="cardNumber")

    @pydantic.field_serializer("card_number")
    def masked(self, number: str) -> str:
        return f"****{number[-4:]}"

    @pydantic.computed_field
    def length(self) -> int:
        return len(self.card_number)


class Payments(KafkaSink, name="payments", topic="payments"):
    @on(Put)
    def put(self, event: Put) -> CloudEvent:
        return CloudEvent("com.example.paid", Payment(card_number=event.what))


def by_name(key, partitions, available):
    """A partitioner that gives partition 1 to the entities whose id begins with "unlucky"."""
    return int(b"/unlucky" in key)


def login(password):
    return {"security_protocol": "SASL_PLAINTEXT", "sasl_plain_username": "sink", "sasl_plain_password": password}


async def put(system, ids, numbers):
    await asyncio.gather(*(system.get(Box, id).put(number) for id in ids for number in numbers))


async def reported(sinks, sink, words):
    """Returns the sink's problem once it has these words."""

    async def is_named():
        problem = await sinks.problem(sink)
        return words in problem and problem

    return await until(is_named, words)
