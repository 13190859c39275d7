"""A small application, and the changes that its next release can make. Each change is a few edits of the source."""

from dataclasses import dataclass, field

from actorkit.errors import CallMismatch, EventMismatch

SOURCE = '''
from dataclasses import dataclass
from actorkit import Event, PersistentActor, Rejected, State, added, applies, command, field, published, query
from actorkit import ShardedActor, StateActor, downcasts, upcasts

class Paid(Event):
    cents: int  # of the event
# casters
# more events

class Ledger(State):
    total: int = 0
    points: int = 0

    @applies(Paid)
    def paid(self, event: Paid) -> None:
        self.total += event.cents
        self.points += 1
    # more appliers

@dataclass
class Payment:
    amount: int = 0

@dataclass
class Summary:
    worth: int
    stars: int

class TooMuch(Rejected):
    def __init__(self, excess: int = 0) -> None:
        super().__init__("too much")
        self.excess = excess

def in_units(number):
    return number // 100

class Wallet(PersistentActor[Ledger, Paid], name="changing-wallet"):
    @command
    def pay(self, payment: Payment) -> Paid:
        if payment.amount > 900:
            raise TooMuch(payment.amount - 900)
        event = Paid(payment.amount)
        self.emit(event)
        return event

    @command
    def close(self) -> None:
        self.delete()

    @query
    def read(self) -> tuple[int, Ledger]:
        return self.version, self.state

    @published(version=1)
    def summary(self) -> Summary | None:
        return Summary(in_units(self.state.total), self.state.points)
    # more methods

class Punches(State):
    holes: int = 0  # of the card

class Card(StateActor[Punches], name="changing-card"):
    @command
    def punch(self) -> int:
        self.state.holes += 1
        # more effects
        return self.state.holes

    @published
    def shown(self) -> int:
        return self.state.holes
# card casters

@dataclass
class Slip:
    punched: int = 0  # of the slip

class Till(ShardedActor, name="changing-till"):
    @command
    async def serve(self, key: str) -> Slip:
        return Slip(await self.system.get(Card, self.entity_id).punch.options(idempotency_key=key)())

async def serve(till, key):
    return (await till.serve(key)).punched

async def pay(wallet, number, key):
    """Return the number of cents that were paid, or minus the number that was too much."""
    try:
        event = await wallet.pay.options(idempotency_key=key)(Payment(number))
    except TooMuch as rejection:
        return -rejection.excess
    return event.cents

def balance_of(ledger):
    return ledger.total
'''


@dataclass(frozen=True)
class Change:
    edits: dict[str, str]
    before: dict[str, str] = field(default_factory=dict)
    """Edits that both releases have. They are the first step of a change in two steps."""
    refusal: tuple[type[Exception], ...] = ()
    """The errors with which the manual says that the new release does not start."""


_DOWNCASTER = "@downcasts(Paid, version=1)\ndef down(new): return {'cents': new['cents'] // 10}"
_IN_TENTHS = {
    "Paid(Event)": "Paid(Event, version=2)",
    "# casters": "@upcasts(Paid, version=1)\ndef up(old): return {'cents': old['cents'] * 10}\n" + _DOWNCASTER,
    "event.cents": "event.cents // 10",
    "Paid(payment.amount)": "Paid(10 * payment.amount)",
}
_WITH_PARTS = {
    "# more events": "class Booked(Event):\n    sum: int\nclass Rewarded(Event): ...",
    "# more appliers": """
    @applies(Booked)
    def booked(self, event: Booked) -> None:
        self.total += event.sum

    @applies(Rewarded)
    def rewarded(self, event: Rewarded) -> None:
        self.points += 1""",
    "Ledger, Paid]": "Ledger, Paid | Booked | Rewarded]",
}

_COUNTS_NEWS = """assert self.state.news >= NEWS.get(self.entity_id, 0), "The old release has dropped the new field."
        NEWS[self.entity_id] = self.state.news
        self.state.news += 1"""
_CARD_DOWNCASTER = "@downcasts(Card, version=1)\ndef card_down(new): return {'holes': new['tenths'] // 10}"
_CARD_IN_TENTHS = {
    "holes: int = 0": "tenths: int = 0",
    "self.state.holes += 1": "self.state.tenths += 10",
    "return self.state.holes": "return self.state.tenths // 10",
    '"changing-card"': '"changing-card", version=2',
    "# card casters": "@upcasts(Card, version=1)\ndef card_up(old): return {'tenths': old['holes'] * 10}\n"
    + _CARD_DOWNCASTER,
}

# A release makes at most one change of each group. The edits are applied in this order.
GROUPS = [
    {
        "an added event field": Change({"  # of the event": "\n    note: str = added(default='')"}),
        "an event field keeps its stored name": Change(
            {"cents: int  #": "coins: int = field(name='cents')  #", "event.cents": "event.coins"}
        ),
        "a renamed event field": Change(
            {"cents: int  #": "coins: int = 0  #", "event.cents": "event.coins"}, refusal=(EventMismatch,)
        ),
        "an event version, first release": Change(_IN_TENTHS),
        "an event version, second release": Change({_DOWNCASTER: ""}, before=_IN_TENTHS),
        "a split event, first release": Change(_WITH_PARTS),
        "a split event, second release": Change(
            {"self.emit(event)": "self.emit(Booked(payment.amount), Rewarded())"}, before=_WITH_PARTS
        ),
    },
    {
        "a view in other units": Change({"number // 100": "number"}),
        "a view in other units, with a new version": Change(
            {"number // 100": "number", "published(version=1)": "published(version=2)"}
        ),
        "a view that masks entries": Change({"return Summary(": "return None if self.version % 2 else Summary("}),
        "a view with a new field": Change({"stars: int": "stars: int\n    id: str = ''", ".points)": ".points, 'x')"}),
        "a view with another type": Change({"worth: int": "text: str", "number // 100": "str(number)"}),
        "a new view": Change({"# more methods": "@published\n    def age(self) -> int: return self.version"}),
        "a new query": Change({"# more methods": "@query\n    def age(self) -> int: return self.version"}),
    },
    {
        "a corrected @applies method": Change({"points += 1": "points += 7"}),
        "a new state field": Change({"points: int = 0": "points: int = 0\n    note: str = ''"}),
        "a state field keeps its stored name": Change(
            {"total: int = 0": "funds: int = field(default=0, name='total')", ".total": ".funds"}
        ),
        "a renamed state field": Change({"total": "funds"}, refusal=(CallMismatch,)),
    },
    {
        "a new parameter": Change({"payment: Payment": "payment: Payment, note: str = ''"}),
        "a new argument field": Change({"amount: int = 0": "amount: int = 0\n    note: str = ''"}),
        "a command keeps its stored name": Change(
            {"@command\n    def pay": "@command(name='pay')\n    def settle", "wallet.pay": "wallet.settle"}
        ),
        "a renamed argument field": Change({"amount": "price"}, refusal=(CallMismatch,)),
        "a renamed rejection attribute": Change({"excess": "surplus"}, refusal=(CallMismatch,)),
    },
    {
        "a StateActor's added field": Change(
            {
                "  # of the card": "\n    news: int = added(default=0)",
                "# more effects": _COUNTS_NEWS,
                "# card casters": "NEWS = {}",
            }
        ),
        "a StateActor's field keeps its stored name": Change(
            {"holes: int = 0": "marks: int = field(default=0, name='holes')", ".holes": ".marks"}
        ),
        "a StateActor's renamed field": Change({"holes": "marks"}, refusal=(EventMismatch,)),
        "a StateActor's version, first release": Change(_CARD_IN_TENTHS),
        "a StateActor's version, second release": Change({_CARD_DOWNCASTER: ""}, before=_CARD_IN_TENTHS),
    },
    {
        "a ShardedActor's new parameter": Change({"key: str) -> Slip": "key: str, note: str = '') -> Slip"}),
        "a ShardedActor's new reply field": Change({"  # of the slip": "\n    note: str = ''"}),
        "a ShardedActor's command keeps its stored name": Change(
            {
                "@command\n    async def serve": "@command(name='serve')\n    async def attend",
                "till.serve": "till.attend",
            }
        ),
        "a ShardedActor's renamed reply field": Change({"punched": "clipped"}, refusal=(CallMismatch,)),
    },
]
CHANGES = {name: change for group in GROUPS for name, change in group.items()}


def edited(source, edits):
    for old, new in edits.items():
        assert old in source, old
        source = source.replace(old, new)
    return source


def sources(names):
    """Return the old release and the new one."""
    old = SOURCE
    for name in names:
        old = edited(old, CHANGES[name].before)
    new = old
    for name in names:
        new = edited(new, CHANGES[name].edits)
    return old, new
