"""An API takes both forms of its lists and of ``authorize``, and is an ASGI application."""

from dataclasses import dataclass
from typing import assert_type

from starlette.applications import Starlette

from actorkit import ActorSystem, Client, Presence, Run, workflow
from actorkit.http import Allow, Api, ApiCall


@dataclass
class Approval:
    by: str


@workflow
async def order(run: Run, cents: int) -> str:
    return (await run.wait(Approval)).by


async def check(call: ApiCall) -> Allow | None:
    assert_type(call.id, str)
    Allow(call.headers.get("X-User"))  # error
    return Allow(call.headers["X-User"], only={"owner": "ann"}) if call.kind == "view" else None


def serving(system: ActorSystem, client: Client) -> None:
    Starlette().mount("/rpc", Api(system, workflows=[order], authorize=check))
    Api(client, workflows={order: [Approval]}, authorize=lambda call: Allow())
    Api(system, presences=[Presence("approvers", Approval)], authorize=check)
    Api(system, workflows=[order])  # error
