"""Lines that a handler writes, and lines about its end, name its entity, its command and its trace."""

import asyncio
import io
import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import structlog

from actorkit import PersistentActor, command, logs, published
from actorkit._base.ids import Trace
from actorkit.errors import HandlerFailed
from tests.persistence.actors import AccountState, Put
from tests.persistence.kit import Nodes, sent, turns

pytestmark = pytest.mark.thorough


class Talkative(PersistentActor[AccountState, Put], name="logs.talkative"):
    @command
    def put(self, amount: int) -> int:
        self.context.log.info("plain", own=True)
        structlog.get_logger().info("plain")
        self.emit(Put(amount))
        asyncio.get_running_loop().call_soon(structlog.get_logger().info, "left behind")
        return amount

    @command
    def pass_on(self, to: str) -> None:
        self.send(self.get(Talkative, to).put(1))

    @command
    def fail(self) -> int:
        raise ValueError("plain")

    @published
    def total(self) -> int | None:
        structlog.get_logger().info("published")
        return self.state.balance


@pytest.fixture
def lines() -> Iterator[Callable[[str], list[dict[str, Any]]]]:
    stream = io.StringIO()
    logs.configure(json=True, stream=stream)
    yield lambda event: [
        line for line in map(json.loads, stream.getvalue().splitlines()) if line["event"].startswith(event)
    ]
    structlog.reset_defaults()


async def test_lines_of_a_handler_name_its_command(nodes: Nodes, lines: Callable[[str], list[dict[str, Any]]]) -> None:
    system = await nodes.start(nodes.journal())
    talkative = system.get(Talkative, "t")
    for number in range(2):
        trace = Trace(trace_parent=f"00-{number:032x}-{1:016x}-01")
        await sent(system, talkative.put(1), command_id=f"command-{number}", trace=trace)
    await turns()
    for event, times in ("plain", 2), ("published", 1):
        found = [(line["event"], line["entity"], line["command"], line["trace"][3:35]) for line in lines(event)]
        assert found == [
            (event, "logs.talkative/t", f"command-{n}", f"{n:032x}") for n in range(2) for _ in range(times)
        ]
    assert [line.get("own") for line in lines("plain")] == [True, None] * 2
    assert [line.keys() & {"entity", "command", "trace"} for line in lines("left behind")] == [set()] * 2


async def test_the_line_about_a_handler_that_failed_names_its_command(
    nodes: Nodes, lines: Callable[[str], list[dict[str, Any]]]
) -> None:
    system = await nodes.start(nodes.journal())
    with pytest.raises(HandlerFailed):
        await sent(system, system.get(Talkative, "t").fail(), command_id="the-command")
    (line,) = lines("entity.handler_failed")
    assert (line["entity"], line["command"], line["handler"]) == ("logs.talkative/t", "the-command", "fail")


async def test_a_message_is_logged_as_part_of_what_caused_it(
    nodes: Nodes, lines: Callable[[str], list[dict[str, Any]]]
) -> None:
    system = await nodes.start(nodes.journal())
    trace = Trace(trace_parent=f"00-{7:032x}-{1:016x}-01")
    await sent(system, system.get(Talkative, "t").pass_on("u"), command_id="c", trace=trace)
    await asyncio.sleep(1)
    (line, _) = lines("plain")
    assert (line["entity"], line["trace"]) == ("logs.talkative/u", trace.trace_parent)
    assert line["command"].startswith("logs.talkative/t:")
