"""A request's class types both ends."""

from dataclasses import dataclass
from typing import assert_type

from actorkit import ActorSystem, Client, Request, Run, workflow


@dataclass
class Rename(Request[int]):
    title: str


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
