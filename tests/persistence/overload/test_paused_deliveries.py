"""A delivery that pauses between its messages gives the same results as one that does not."""

import asyncio
from contextvars import ContextVar

import pytest

from actorkit import Event, PersistentActor, State, applies, command, query
from actorkit.persistence.handling.entity import entity_of
from actorkit.testing.simulation import CpuSettings, NodeSettings, World, spend_cpu

pytestmark = pytest.mark.thorough

MESSAGES = 12
currency = ContextVar("currency", default="unset")


class Billed(Event):
    line: str


class Lines(State):
    lines: tuple[str, ...] = ()

    @applies(Billed)
    def billed(self, event: Billed) -> None:
        self.lines += (event.line,)


class Invoice(PersistentActor[Lines, Billed]):
    @command
    def flood(self, receivers: int, handlers: list[str]) -> None:
        for number in range(receivers):
            for handler in handlers:
                self.send(getattr(self.get(Invoice, str(number)), handler)())

    @command
    def choose_euros(self) -> None:
        currency.set("EUR")

    @command
    def consider(self) -> None:
        spend_cpu(0.02)

    @command
    def bill(self) -> None:
        spend_cpu(0.02)
        self.emit(Billed(currency.get()))

    @command
    def bill_until_doubted(self) -> None:
        spend_cpu(0.02)
        entity = entity_of(self)
        if not self.state.lines:
            entity.services.loop.call_soon(entity.doubt_state)
        self.emit(Billed("damaged" if entity.is_damaged else "intact"))

    @query
    def lines(self) -> tuple[str, ...]:
        return self.state.lines


def run(on_node):
    async def story(world):
        (node,) = world.nodes
        await asyncio.sleep(1)
        await world.spawn(node.process, on_node(node.system), name="test")

    world = World(1, NodeSettings(entities=[Invoice], cpu=CpuSettings()))
    world.run(story)
    assert world.findings() == []


@pytest.mark.parametrize("handler", ["bill", "consider"])
def test_context_variables_outlast_a_pause(handler):
    async def on_node(system):
        await system.get(Invoice, "sender").flood(1, ["choose_euros", *[handler] * MESSAGES, "bill"])
        await asyncio.sleep(5)
        assert set(await system.get(Invoice, "0").lines()) == {"EUR"}

    run(on_node)


def test_a_state_that_is_doubted_in_a_pause_handles_no_further_message():
    async def on_node(system):
        await system.get(Invoice, "sender").flood(1, ["bill_until_doubted"] * MESSAGES)
        await asyncio.sleep(5)
        assert await system.get(Invoice, "0").lines() == ("intact",) * MESSAGES

    run(on_node)


@pytest.mark.parametrize("handler", ["bill", "consider"])
def test_a_call_behind_a_paused_delivery_does_not_wait_for_other_entities(handler):
    async def on_node(system):
        await system.get(Invoice, "sender").flood(60, [handler] * MESSAGES)
        await asyncio.sleep(1)
        for number in range(0, 60, 10):
            await system.get(Invoice, str(number)).lines.options(deadline_s=3)()

    run(on_node)
