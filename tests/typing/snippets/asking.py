"""A request's class types both ends."""

import asyncio
from dataclasses import dataclass
from typing import assert_type

from actorkit import ActorSystem, Client, Request, Run, workflow


@dataclass
class Rename(Request[int]):
    title: str


@dataclass
class Approved:
    by: str


@dataclass
class Declined:
    why: str


async def deciding(run: Run) -> None:
    assert_type(await run.wait(Approved), Approved)
    assert_type(await run.wait(Approved | Declined), Approved | Declined)
    assert_type(await run.wait(Approved | Declined | None, about=1), Approved | Declined | None)
    assert_type(await asyncio.wait_for(run.wait(Approved | Declined), 1), Approved | Declined)
    await run.wait(Approved("eve"))  # error


@workflow
async def renamed(run: Run, title: str) -> str:
    async with run.receive(Rename) as request:
        assert_type(request.value, Rename)
        request.reply(1)
        request.reply("one")  # error
    run.receive(str)  # error
    run.set_attributes(price=1.5)  # error
    return title


async def asking(system: ActorSystem, client: Client) -> None:
    job = system.get(renamed, "j").with_attributes(customer="acme")
    assert_type(await job.ask(Rename("b"), start=job.start("a")), int)
    assert_type(client(client.get(renamed, "j").ask(Rename("b"))), int)
    await job.ask("b")  # error
    await job.start(1)  # error
