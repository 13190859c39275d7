"""Workflows for the tests of a support engineer's work, and a node that serves the console."""

import asyncio
import html
import json
import re
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Literal

from click.testing import CliRunner

from actorkit import ActorSystem, Rejected, Request, Run, dependency, inject, step, workflow
from actorkit._base.serialization.sealed import Sealed
from actorkit._node.console.rendering import url
from actorkit.cli.main import main
from tests.node.console.kit import reaches
from tests.node.console.visitor import Visitor

CARD = Sealed(b"ciphertext")
down: set[str] = set()
calls: Counter[str] = Counter()


@dataclass
class DeskVerdict:
    by: str
    verdict: Literal["pay.now", "deny"]
    notes: list[str] = field(default_factory=list)


@dataclass
class DeskRename(Request[str]):
    title: str


@dependency
def desk_gateway() -> str:
    return "the gateway's password"


@step(attempts=1, hold=True)
async def desk_bill(order: str, card: Sealed[str], text: str, gateway: str = inject(desk_gateway)) -> int:
    calls[order] += 1
    if order in down:
        raise ConnectionError("the gateway is down")
    return calls[order]


@workflow
async def desk_order(run: Run, size: int = 3) -> str:
    await desk_bill(run.id, CARD, "x" * size)
    return (await run.wait(DeskVerdict)).by


@workflow
async def desk_batch(run: Run) -> None:
    await run.get(desk_order, f"{run.id}-child").with_attributes(stage="billing").start(7)
    while True:
        async with run.receive(DeskRename) as request:
            if not request.value.title:
                raise Rejected("A title cannot be empty.")
            request.reply(request.value.title.upper())


@asynccontextmanager
async def open_desk(directory):
    journal = f"sqlite:///{directory}/journal.db"

    async def runs(*arguments, status=0, operator="bob"):
        environment = {"ACTORKIT_JOURNAL": journal, "COLUMNS": "250", "ACTORKIT_OPERATOR": operator}
        result = await asyncio.to_thread(CliRunner().invoke, main, ("runs", *arguments), env=environment)
        assert result.exit_code == status, (result.output, result.exception)
        return result.output

    async def listed(*arguments):
        return [run["id"] for run in json.loads(await runs("--json", *arguments))]

    async def start(id, *arguments, flow=desk_order, **attributes):
        run = system.get(flow, id)
        await run.with_attributes(**attributes).start(*arguments)
        await reaches(run, "held" if id in down else "waiting")
        return run

    async def text(path, **query):
        answer = await visitor.get(url(path, **query))
        assert answer.status == 200, answer.text
        return answer.text

    async def form(action, **query):
        """The fields that a browser would send from the page of an action."""
        fields = {}
        page = await visitor.get(url("/runs/action", action=action, **query))
        for name, value in re.findall(r'type="(?:hidden|checkbox)" name="(\w+)" value="([^"]*)"', page.html):
            fields.setdefault(name, []).append(html.unescape(value))
        return fields

    async with ActorSystem(journal, shards=4, operations="127.0.0.1:0") as system:
        visitor = await Visitor(system).sign_in(url("/runs", workflow="desk_order"))
        yield SimpleNamespace(
            system=system, visitor=visitor, runs=runs, listed=listed, start=start, text=text, form=form
        )
