"""A client asks, pauses and resumes runs on another node."""

import asyncio
from dataclasses import dataclass

import pytest

from actorkit import ActorSystem, Client, OutcomeUnknown, Request, Run, workflow

pytestmark = pytest.mark.slow


@dataclass
class Add(Request[int]):
    amount: int


@workflow(name="client-tally")
async def tally(run: Run) -> None:
    total = 0
    while True:
        async with run.receive(Add) as request:
            total += request.value.amount
            run.set_attributes(total=total)
            request.reply(total)


def steer(url):
    with Client(url) as client:
        run = client.get(tally, "t")
        assert client(run.ask(Add(2), start=run.start())) == 2
        client.run(lambda system: system.pause(tally, idempotency_key="p"))
        client(run.pause(idempotency_key="p"))
        client.run(lambda system: system.resume(tally))
        with pytest.raises(OutcomeUnknown):
            client(run.ask(Add(3), idempotency_key="k", deadline_s=0.5))
        client(run.resume())
        assert client(run.ask(Add(3), idempotency_key="k")) == 5
        return client(run.status()).attributes


async def test_a_client_steers_a_run(tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with ActorSystem(url):
        assert await asyncio.to_thread(steer, url) == {"total": "5"}
