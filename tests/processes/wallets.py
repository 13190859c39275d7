"""Wallets that send money to each other, as a service of its own: ``python -m tests.processes.wallets --name n1 …``.

Every gift is thanked for, so that messages are sent while others are handled, and both ways. What acts twice leaves two
events in the journal, and is not made good by the wallet's own checks.
"""

import argparse
import asyncio
import signal
from datetime import timedelta
from typing import Any

from aiohttp import web

from actorkit import (
    ActorSystem,
    CallError,
    Event,
    OutcomeUnknown,
    PersistentActor,
    Rejected,
    State,
    SystemSettings,
    applies,
    command,
    field,
    query,
    run,
)
from actorkit.sharding.settings import ShardingSettings

__all__ = ["AT_FIRST", "Gave", "Got", "Held", "Released", "Thanked", "Wallet", "arguments", "serve"]

AT_FIRST = 100
"""What every wallet has."""
IN_MEMORY = 12
"""Fewer wallets than there are, so that they come and go."""
DEADLINE_S = 10.0


class Gave(Event, name="gave"):
    gift: str
    to: str
    cents: int
    later: bool


class Got(Event, name="got"):
    gift: str
    giver: str
    cents: int


class Thanked(Event, name="thanked"):
    gift: str


class Held(Event, name="held"):
    hold: str
    cents: int


class Released(Event, name="released"):
    hold: str


class Money(State):
    balance: int = AT_FIRST
    holds: dict[str, int] = field(default_factory=dict[str, int])

    @applies(Gave)
    def gave(self, event: Gave) -> None:
        self.balance -= event.cents

    @applies(Got)
    def got(self, event: Got) -> None:
        self.balance += event.cents

    @applies(Thanked)
    def thanked(self, event: Thanked) -> None:
        pass

    @applies(Held)
    def held(self, event: Held) -> None:
        self.balance -= event.cents
        self.holds[event.hold] = event.cents

    @applies(Released)
    def released(self, event: Released) -> None:
        self.balance += self.holds.pop(event.hold, 0)


class Wallet(PersistentActor[Money, Gave | Got | Thanked | Held | Released], name="wallet"):
    @command
    def give(self, to: str, cents: int, later_s: float) -> str:
        """The money leaves now, and arrives at once or ``later_s`` later."""
        self._check(cents)
        gift = self.context.new_id()
        self.emit(Gave(gift, to, cents, later_s > 0))
        deposit = self.get(Wallet, to).deposit(gift, self.entity_id, cents)
        if later_s > 0:
            self.remind(f"give {gift}", deposit, after=timedelta(seconds=later_s))
        else:
            self.send(deposit)
        return gift

    @command
    def deposit(self, gift: str, giver: str, cents: int) -> None:
        self.emit(Got(gift, giver, cents))
        self.send(self.get(Wallet, giver).thank(gift))

    @command
    def thank(self, gift: str) -> None:
        self.emit(Thanked(gift))

    @command
    def hold(self, cents: int, seconds: float) -> str:
        self._check(cents)
        hold = self.context.new_id()
        self.emit(Held(hold, cents))
        self.remind(f"expire {hold}", self.expire(hold), after=timedelta(seconds=seconds))
        return hold

    @command
    def release(self, hold: str) -> bool:
        """Whether it was still held: from now on it does not expire any more."""
        if hold not in self.state.holds:
            return False
        self.emit(Released(hold))
        self.forget(f"expire {hold}")
        return True

    @command
    def expire(self, hold: str) -> None:
        self.emit(Released(hold))

    @query
    def balance(self) -> int:
        return self.state.balance

    def _check(self, cents: int) -> None:
        if cents > self.state.balance:
            raise Rejected("not enough money")


class Service:
    """One node."""

    def __init__(self, system: ActorSystem, actor: type[Any]) -> None:
        self._system = system
        self._actor = actor

    async def do(self, request: web.Request) -> web.Response:
        """``{"wallet": "w1", "name": "give", "arguments": ["w2", 5, 0], "key": "k1"}``"""
        asked: dict[str, Any] = await request.json()
        method = getattr(self._system.get(self._actor, asked["wallet"]), asked["name"])
        call = method.options(idempotency_key=asked["key"], deadline_s=DEADLINE_S)
        try:
            return web.json_response({"reply": await call(*asked["arguments"])})
        except Rejected as refusal:
            return web.json_response({"code": refusal.code}, status=409)
        except CallError as error:
            status = 504 if isinstance(error, OutcomeUnknown) else 503
            return web.json_response({"why": f"{type(error).__name__}: {error}"}, status=status)


async def serve(options: argparse.Namespace, actor: type[Any], settings: ShardingSettings) -> None:
    """Until SIGTERM. Entities are of the class ``actor``."""
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    system = ActorSystem(
        options.journal,
        name=options.name,
        shards=options.shards,
        entities=(actor,),
        listen=options.remoting,
        advertise=options.advertise,
        settings=SystemSettings(sharding=settings),
    )
    async with system:
        app = web.Application()
        app.router.add_post("/", Service(system, actor).do)
        runner = web.AppRunner(app)
        await runner.setup()
        host, _, port = options.http.partition(":")
        await web.TCPSite(runner, host, int(port)).start()
        await stopping.wait()
        await system.leave()
        await runner.cleanup()


def arguments() -> argparse.ArgumentParser:
    """Those that ``Nodes`` gives to each node."""
    parser = argparse.ArgumentParser()
    for option in ("name", "http", "remoting", "journal"):
        parser.add_argument(f"--{option}", required=True)
    parser.add_argument("--advertise")
    parser.add_argument("--shards", type=int, required=True)
    return parser


if __name__ == "__main__":
    run(serve(arguments().parse_args(), Wallet, ShardingSettings(entities_max=IN_MEMORY)))
