"""The requests of both figures, with the replies and states that every implementation must produce. No I/O."""

import copy
import random
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from actorkit import Event, Rejected
from examples.bank import rules as bank_rules
from examples.bank.workload import requests as transactions
from examples.shipping import rules as ship_rules

ACCOUNTS: Final = 20
PORTS: Final = 10
EVENTS_PER_QUERY: Final = 10


class Request(NamedTuple):
    actor: str
    method: str
    """The name of a method of the example's entity."""
    arguments: tuple[Any, ...] = ()


@dataclass(frozen=True)
class Application:
    """The rules of an example, for implementations that have no entity class."""

    state: type[Any]
    event: Any
    query: str
    decide: Callable[[Any, Request], Event]
    apply: Callable[[Any, Any], None]
    reply: Callable[[Any, Any], Any]

    def handle(self, state: Any, request: Request) -> tuple[Any, Event | None]:
        """Changes ``state`` as the entity would. Returns the reply, or a rejection's code, and the event to store."""
        if request.method == self.query:
            return copy.copy(state), None
        try:
            event = self.decide(state, request)
        except Rejected as rejection:
            return rejection.code, None
        self.apply(state, event)
        return self.reply(state, event), event


def _decide_transaction(ledger: bank_rules.Ledger, request: Request) -> Event:
    transaction = (bank_rules.Deposited if request.method == "deposit" else bank_rules.Withdrawn)(*request.arguments)
    bank_rules.check(ledger, transaction)
    return transaction


APPLICATIONS: Final = {
    "bank": Application(
        state=bank_rules.Ledger,
        event=bank_rules.Transaction,
        query="ledger",
        decide=_decide_transaction,
        apply=bank_rules.apply,
        reply=lambda ledger, event: ledger.balances[event.account],
    ),
    "shipping": Application(
        state=ship_rules.ShipState,
        event=ship_rules.ShipEvent,
        query="status",
        decide=lambda ship, request: getattr(ship_rules, request.method)(ship, *request.arguments),
        apply=ship_rules.apply,
        reply=lambda _, event: event if isinstance(event, ship_rules.Unloaded) else None,
    ),
}


class Check(NamedTuple):
    """A second actor recovers ``actor`` up to ``version``, and must find ``state``."""

    actor: str
    version: int
    state: Any


class Wave(NamedTuple):
    """Requests that the caller sends together, and the check that follows their replies."""

    requests: list[Request]
    check: Check | None


@dataclass(frozen=True)
class Workload:
    application: str
    snapshot_interval: int
    """The number of an actor's events between its snapshots, or 0 for no snapshots."""
    waves: list[Wave]
    replies: list[Any]
    ends: list[Check]
    """The last version and state of each actor."""


def bank(events: int, snapshot_interval: int, wave_events: int | None) -> Workload:
    """One actor with all accounts. It is checked after each snapshot, and before its last event.

    The last check replays the longest tail that the interval allows. A ``wave_events`` of ``None`` sends one request
    at a time.
    """
    requests = (
        Request("bank", "deposit" if isinstance(each, bank_rules.Deposited) else "withdraw", (each.account, each.cents))
        for each in transactions(sys.maxsize, accounts=ACCOUNTS)
    )
    checked = {*range(snapshot_interval, events, snapshot_interval)} if snapshot_interval else set[int]()
    return _plan("bank", requests, events, snapshot_interval, wave_events, checked | {events - 1})


def shipping(events: int, ships: int, snapshot_interval: int, wave_events: int | None) -> Workload:
    """One actor per ship. The ships take turns, and each repeats depart, arrive, load, depart, arrive, unload."""
    return _plan("shipping", _fleet(ships), events, snapshot_interval, wave_events, set())


def _fleet(ships: int) -> Iterator[Request]:
    rng = random.Random(0)
    routes = [_route(f"ship-{number}", rng) for number in range(ships)]
    for number in range(sys.maxsize):
        yield next(routes[number % ships])
        if (number + 1) % EVENTS_PER_QUERY == 0:
            yield Request(f"ship-{rng.randrange(ships)}", "status")


def _route(ship: str, rng: random.Random) -> Iterator[Request]:
    ports = [f"port-{number}" for number in range(PORTS)]
    port = rng.choice(ports)
    for voyage in range(sys.maxsize):
        origin, port = port, rng.choice([other for other in ports if other != port])
        yield Request(ship, "depart", (origin, port))
        yield Request(ship, "arrive")
        if voyage % 2:
            yield Request(ship, "unload")
        else:
            yield Request(ship, "load", (ship_rules.Unloaded(0, port, f"cargo-{voyage}"),))


def _plan(
    name: str,
    requests: Iterable[Request],
    events: int,
    snapshot_interval: int,
    wave_events: int | None,
    checked: set[int],
) -> Workload:
    """Runs the rules in memory until they have accepted ``events`` commands, and cuts the requests into waves."""
    application = APPLICATIONS[name]
    states: dict[str, Any] = {}
    versions: dict[str, int] = {}
    waves: list[Wave] = []
    replies: list[Any] = []
    wave: list[Request] = []
    stored = 0
    for request in requests:
        actor = request.actor
        if actor not in states:
            states[actor], versions[actor] = application.state(), 0
        reply, event = application.handle(states[actor], request)
        wave.append(request)
        replies.append(reply)
        check = None
        if event is not None:
            stored += 1
            versions[actor] += 1
            if stored in checked:
                check = Check(actor, versions[actor], copy.deepcopy(states[actor]))
        if wave_events is None or check or stored == events or (event is not None and stored % wave_events == 0):
            waves.append(Wave(wave, check))
            wave = []
        if stored == events:
            break
    ends = [Check(actor, versions[actor], state) for actor, state in states.items()]
    return Workload(name, snapshot_interval, waves, replies, ends)
