"""What the shop must do, in plain Python. Time is a number of hours. Nothing here calls actorkit."""

from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import count
from math import inf
from typing import NamedTuple

from tests.system.application import (
    BASKETS_KEEP_H,
    BONUS_AFTER_H,
    BOOKING,
    ENGRAVING,
    KEEP_H,
    PAYOUT,
    REPAIR,
    RETRY_H,
    RETURNS_H,
    SCALE_KEEP_H,
    SHIPPING_H,
    SPONSOR,
    SUMMARY_TIMEOUT_H,
)
from tests.system.outside import START

KEY_WINDOW_H = 26
ARCHIVE_AFTER_H = 27
REPLACED_SEGMENTS_STAY_H = 30 * 24
SCHEDULE = "daily"
ENDED = ("done", "refused", "stuck")
STEPS = {BOOKING: ("hold_seat", "collect", "notify"), PAYOUT: ("quote", "transfer_out", "notify")}

SqlKey = tuple[str, int, int | None]
"""The id and incarnation of a payout, and the step's argument if a rewind has changed it."""


@dataclass
class Event:
    serial: int
    name: str
    at_h: int
    cents: int = 0
    note: str = ""
    subject: str = ""
    """Whose sealed address the event has."""
    request: str = ""
    """The request whose trace must show the event."""
    through_run: Run | None = None
    through_card: bool = False
    """True if a card has sent it. The request is found through that state, which retention removes."""
    may_be_archived: bool = False
    sent_at: tuple[str, int] | None = None
    """The shopper and the version of the withdrawal whose message caused this deposit."""


@dataclass
class Shopper:
    events: list[Event] = field(default_factory=list)
    bonus: tuple[int, int, str, str] | None = None
    """The hour, cents, note and request of the reminder."""
    rejected_h: int | None = None
    """When the shopper last stored the rejection of a call with a key."""

    @property
    def life(self) -> list[Event]:
        """The events since the last deletion."""
        deletions = [number for number, event in enumerate(self.events, 1) if event.name == "Deleted"]
        return self.events[max(deletions, default=0) :]

    @property
    def cents(self) -> int:
        return sum(event.cents for event in self.life)

    @property
    def subject(self) -> str:
        return next((event.subject for event in reversed(self.life) if event.subject), "")


@dataclass
class Run:
    workflow: str
    id: str
    incarnation: int
    """How often retention has removed a run with this id."""
    stage: str
    """What the run waits for (such as `permit`, `approval`, `child` or `retry`), its next step, or its phase."""
    request: str = ""
    shopper: str = ""
    subject: str = ""
    version: int = 1
    approved: bool | None = None
    is_charged: bool = False
    due_h: int = 0
    ended_h: int = 0
    keyed_h: int = -KEY_WINDOW_H
    result: object = None
    parts: list[str] = field(default_factory=list)
    is_removed: bool = False
    is_paused: bool = False
    place: int = 0
    """Orders wait for the limit by ascending place. A pause does not change it."""
    is_woken: bool = False
    """True if a request has reached a held repair during a pause. The repair then shows the pause, not the hold."""
    dropped_due_h: int | None = None
    """The end of a retry delay that a resume has cut short. Its timer still wakes the repair."""
    attributes: dict[str, str] = field(default_factory=dict)
    parent: str = ""
    fork_of: str = ""
    price: int = 0
    requests: dict[str, int] = field(default_factory=dict)
    """The cents of each open request, by its key."""
    fork_points: tuple[str, ...] = ()
    step: str = ""
    """The step that a booking or a payout has reached."""
    first_step: str = ""
    """The first step that a booking or a payout has not copied."""
    style: str = ""
    seat: str = ""
    pays_again: bool = False
    """True for a fork that was told to repeat a payment that had succeeded."""
    shares_seat: bool = False
    """True for a fork whose seat a standing payment of another run needs."""
    needs_force: bool = False
    """True for such a fork once it is held before its `except` block."""
    is_terminated: bool = False
    is_closed: bool = False
    has_forks: bool = False
    dropped_price: int | None = None
    """The argument of the first SQL step that a rewind has dropped."""

    @property
    def name(self) -> str:
        return f"{self.workflow}/{self.id}"

    @property
    def is_open(self) -> bool:
        return self.stage not in ENDED

    @property
    def phase(self) -> str:
        if self.is_paused and self.is_woken:
            return "paused"
        return self.stage if self.stage in (*ENDED, "held") else "paused" if self.is_paused else "waiting"


class Question(NamedTuple):
    """A request to a repair."""

    repair: str
    shopper: str
    cents: int
    key: str
    at_h: int


class Payment(NamedTuple):
    """A transaction: a deposit for the payee, a withdrawal from the payer, and perhaps a third call."""

    payer: str
    payee: str
    cents: int
    extra: str
    note: str
    key: str | None


@dataclass
class Journal:
    """Everything that a backup holds, and that a restore takes back."""

    shoppers: dict[str, Shopper] = field(default_factory=dict)
    replies: dict[str, int] = field(default_factory=dict)
    """The reply for each idempotency key."""
    payments: dict[str, tuple[int, int] | int] = field(default_factory=dict)
    """The result of each transaction that has an idempotency key."""
    weighings: list[tuple[int, int]] = field(default_factory=list)
    """The hour and the grams of each event since the scale's last deletion, including those that `keep` has removed."""
    expiring_h: dict[str, int] = field(default_factory=dict)
    """For each table of events, the hour from which retention may remove one that it needs."""
    swept_h: int = 0
    basket_versions: Counter[str] = field(default_factory=Counter)
    cards: dict[str, int] = field(default_factory=dict)
    """The stamps on each card that exists."""
    lockers: dict[str, list[str]] = field(default_factory=dict)
    """The parcels in each locker that exists."""
    arrivals: dict[str, tuple[int, str]] = field(default_factory=dict)
    """The hour and the parcel of each locker's reminder."""
    cards_changed_h: dict[str, int] = field(default_factory=dict)
    runs: dict[str, Run] = field(default_factory=dict)
    bookings: dict[str, list[Run]] = field(default_factory=dict)
    """For each seat, the run that has held it and the forks that copied that step, even after their removal."""
    removals: Counter[str] = field(default_factory=Counter)
    late_calls_h: dict[str, int] = field(default_factory=dict)
    """When an id without a run last rejected a call. The rejection is stored until a sweep after its key's expiry."""
    queue: list[str] = field(default_factory=list)
    """The orders at the limit. Those that hold a permit come first."""
    counters: int = 1
    counters_closed_until_h: int = 0
    answers: dict[str, int | str] = field(default_factory=dict)
    """The reply, or the class of the rejection, for the key of each closed request."""
    repairs_are_paused: bool = False
    summaries_hang: bool = False
    next_tick_h: int | None = None
    has_archive: bool = False
    dropped_from_archive_h: dict[str, int] = field(default_factory=dict)
    """For each removed run, the hour of the first archive pass after its removal."""


class Model:
    """The journal, and everything beside it."""

    def __init__(self, partitions: int = 1, *, has_server: bool = False) -> None:
        self.partitions, self.has_server = partitions, has_server
        self.is_on_postgres = has_server
        self.journal = Journal()
        self.backup: Journal | None = None
        self.backup_h = self.now_h = 0
        self.release = 1
        self.has_scale_tables = False
        self.current_tables: set[str] = set()
        """The projections whose shown version has missed no event since the last check, and has read no lost one."""
        self.carried_tables: set[str] = set()
        """The tables that an operator has told to copy rows. Those rows may come from the code of another release."""
        self.doubtful_baskets: set[str] = set()
        """The baskets whose row may lack picks, because an operator has accepted a loss."""
        self.lost_weighings_h = -1
        """The table of weighings may lack those up to this hour, for the same reason."""
        self.was_restored = False
        self.projections_may_stop = False
        """True from a restore until the projections have next been checked."""
        self.has_lost_segments = False
        """True if the archive may have segments that a restore has taken from the journal's index."""
        self.effects: set[tuple[str, object]] = set()
        """Each action outside, with the incarnation and the arguments of the run that asked for it."""
        self.garbled: set[str] = set()
        self.engraver_is_on = False
        self.supplier_is_down = False
        self.supplier_calls: Counter[str] = Counter()
        self.interrupted: Counter[str] = Counter()
        """The calls to the supplier that a crash in the current operation may have made happen twice."""
        self.bills: set[tuple[str, int]] = set()
        """The id and incarnation of each repair that has a row in the shop's own table."""
        self.trouble = ""
        self.tariff = 0
        self.booking_ids = 0
        self.collected: set[str] = set()
        """The bookings whose own payment the bank has taken."""
        self.seats_since_backup: set[str] = set()
        self.lost_seats: set[str] = set()
        """The seats of which a restore has lost some history. The ledger cannot match the journal for them."""
        self.payouts: list[tuple[str, int]] = []
        """The rows of the shop's own table."""
        self.sql_outcomes: dict[SqlKey, tuple[int, int | None]] = {}
        """The result of each SQL step, and the argument to which it belongs, unless an operator has accepted any."""
        self.last_question: Question | None = None
        self.subjects: list[str] = []
        self.erased: set[str] = set()
        self.receipts_sent: set[int] = set()
        self.last_keyed: tuple[str, int, str, int] | None = None
        """The shopper, cents, key and hour of the deposit that a client may retry."""
        self.last_payment: tuple[Payment, int] | None = None
        """The transaction that a client may retry, and its hour."""
        self.last_stamp: tuple[str, int, str, int] | None = None
        """The card, stamps, key and hour of the call that a client may retry."""
        self.used_cards: set[str] = set()
        self.used_lockers: set[str] = set()
        self.online: dict[tuple[object, str], int] = {}
        """The value that each node holds for a shopper, oldest first. Neither a backup nor a restart keeps it."""
        self.van: tuple[object, int] | None = None
        """The node that has last set the van's entry, and its value."""
        self.requests = 0
        self._serials = count()

    @property
    def request(self) -> str:
        """The id of the current operation's request."""
        return f"request-{self.requests}"

    # Entities

    def shopper(self, id: str) -> Shopper:
        return self.journal.shoppers.setdefault(id, Shopper())

    def living(self) -> dict[str, Shopper]:
        return {id: shopper for id, shopper in self.journal.shoppers.items() if shopper.life}

    def listed(self, found: list[str]) -> list[str]:
        """The console also lists an entity that has stored only the rejection of a call with a key.

        Retention may remove that record once the key has expired. Then `found` decides.
        """
        ids = list(self.living())
        for id, each in self.journal.shoppers.items():
            if each.rejected_h is None or each.events:
                continue
            if id in found or each.rejected_h + KEY_WINDOW_H > self.journal.swept_h:
                ids.append(id)
        return sorted(ids)

    def deposits(self) -> list[tuple[str, Event]]:
        shoppers = self.journal.shoppers.items()
        return [(id, event) for id, shopper in shoppers for event in shopper.events if event.name == "Deposited"]

    def _emit(self, shopper: str, name: str, **fields: object) -> None:
        self.shopper(shopper).events.append(Event(next(self._serials), name, self.now_h, **fields))

    def deposit(self, shopper: str, cents: int, key: str) -> int:
        if key not in self.journal.replies:
            self._emit(shopper, "Deposited", cents=cents, note=key, request=self.request)
            self.journal.replies[key] = self.shopper(shopper).cents
        return self.journal.replies[key]

    def may_retry_deposit(self) -> bool:
        """A key counts within the window, and then while neither retention nor the archiver can take its event."""
        if self.last_keyed is None:
            return False
        shopper, _, key, at_h = self.last_keyed
        life = self.journal.shoppers.get(shopper, Shopper()).life
        return self.now_h < at_h + 24 or any(event.note == key and not event.may_be_archived for event in life)

    def withdraw(self, shopper: str, cents: int) -> None:
        self._emit(shopper, "Withdrawn", cents=-cents)

    def transfer(self, shopper: str, to: str, cents: int, note: str) -> bool:
        if cents > self.shopper(shopper).cents:
            return False
        self._emit(shopper, "Withdrawn", cents=-cents)
        sent_at = shopper, len(self.shopper(shopper).events)
        self._emit(to, "Deposited", cents=cents, note=note, request=self.request, sent_at=sent_at)
        return True

    def pay(self, payment: Payment) -> tuple[int, int] | int:
        """Returns the balances of the payee and the payer, or the index of the rejected call."""
        if payment.key is None:
            return self._pay(payment)
        if payment.key not in self.journal.payments:
            self.journal.payments[payment.key] = result = self._pay(payment)
            if isinstance(result, int):
                for id in (payment.payer, payment.payee):
                    self.shopper(id).rejected_h = self.now_h
        return self.journal.payments[payment.key]

    def _pay(self, payment: Payment) -> tuple[int, int] | int:
        payer, payee, cents, extra, note, _ = payment
        received = self.shopper(payee).cents + cents
        left = (received if payer == payee else self.shopper(payer).cents) - cents
        if left < 0:
            return 1
        if extra == "message" and left < 1:
            return 2
        self._emit(payee, "Deposited", cents=cents, note=note, request=self.request)
        self._emit(payer, "Withdrawn", cents=-cents)
        if extra == "message":
            self.transfer(payer, SPONSOR, 1, f"fee of {note}")
        elif extra == "reminder":
            self.promise_bonus(payee, 5, f"bonus of {note}")
        elif extra == "deletion":
            self.close(payer)
        return received, left

    def promise_bonus(self, shopper: str, cents: int, note: str) -> None:
        self._emit(shopper, "Withdrawn")
        self.shopper(shopper).bonus = self.now_h + BONUS_AFTER_H, cents, note, self.request

    def register(self, shopper: str) -> str:
        self.subjects.append(subject := f"person-{len(self.subjects)}")
        self._emit(shopper, "Registered", subject=subject)
        return subject

    def close(self, shopper: str) -> None:
        self._emit(shopper, "Deleted")
        self.shopper(shopper).bonus = None

    def use_basket(self, id: str) -> tuple[int, int]:
        """A reused id starts empty, and its version keeps counting."""
        self.journal.basket_versions[id] += 2
        self.journal.expiring_h.setdefault("picks", self.now_h + BASKETS_KEEP_H)
        return 1, self.journal.basket_versions[id] - 1

    def weigh(self, grams: int) -> int:
        self.journal.weighings.append((self.now_h, grams))
        self.journal.expiring_h.setdefault("weighings", self.now_h + SCALE_KEEP_H)
        return sum(grams for _, grams in self.journal.weighings)

    def stamp(self, card: str, stamps: int, key: str) -> int:
        if key not in self.journal.replies:
            self.used_cards.add(card)
            self.journal.cards[card] = self.journal.cards.get(card, 0) + stamps
            self.journal.cards_changed_h[card] = self.now_h
            self.journal.replies[key] = self.journal.cards[card]
        return self.journal.replies[key]

    def put_parcel(self, locker: str, parcel: str) -> list[str]:
        self.used_lockers.add(locker)
        self.journal.lockers.setdefault(locker, []).append(parcel)
        return self.journal.lockers[locker]

    def expect_parcel(self, locker: str, hours: int) -> None:
        self.used_lockers.add(locker)
        self.journal.lockers.setdefault(locker, [])
        self.journal.arrivals.pop(locker, None)
        if hours:
            self.journal.arrivals[locker] = self.now_h + hours, self.request

    def redeem(self, card: str, shopper: str) -> None:
        self.journal.cards_changed_h[card] = self.now_h
        cents = self.journal.cards.pop(card)
        self._emit(shopper, "Deposited", cents=cents, note=self.request, request=self.request, through_card=True)

    def address(self, subject: str) -> str | None:
        """What a sealed address opens to."""
        return None if not subject or subject in self.erased else f"Secret Street of {subject}"

    # Runs

    def runs(self, workflow: str, *stages: str) -> list[Run]:
        found = [run for run in self.journal.runs.values() if run.workflow == workflow]
        return [run for run in found if not stages or run.stage in stages]

    def order(self, id: str) -> Run | None:
        return self.journal.runs.get(f"buy/{id}")

    def _start(self, workflow: str, id: str, stage: str, **fields: object) -> Run:
        run = Run(workflow, id, self.journal.removals[f"{workflow}/{id}"], stage, **fields)
        self.journal.runs[run.name] = run
        self.journal.dropped_from_archive_h.pop(run.name, None)
        return run

    def _act(self, run: Run, what: str) -> None:
        """A run that a restore has lost keeps its step keys only if it starts with the same arguments again."""
        arguments = (run.shopper, run.subject)
        if run.workflow == REPAIR:
            arguments = ()
        self.effects.add((what, (run.incarnation, arguments)))

    def _end(self, run: Run, phase: str, result: object = None) -> None:
        run.stage, run.ended_h, run.result = phase, self.now_h, result
        self.journal.answers.update(dict.fromkeys(run.requests, "RunEnded"))
        run.is_paused, run.requests = False, {}
        if run.workflow == "buy" and run.id in self.journal.queue:
            self.journal.queue.remove(run.id)

    def _credit(self, run: Run, shopper: str, cents: int, what: str) -> None:
        self._emit(shopper, "Deposited", cents=cents, note=f"{what} {run.id}", request=run.request, through_run=run)

    def _refuse(self, run: Run) -> None:
        if run.is_charged:
            self._credit(run, run.shopper, -3, "no discount")
            self._credit(run, SPONSOR, 3, "back")
            self._act(run, f"refund {run.id}")
        self._end(run, "refused")

    def buy(self, id: str, shopper: str) -> None:
        subject, version = self.shopper(shopper).subject, min(self.release, 2)
        self._start("buy", id, "permit", shopper=shopper, subject=subject, version=version, request=self.request)
        self._queue_last(id)

    def _queue_last(self, id: str) -> None:
        self.journal.runs[f"buy/{id}"].place = 1 + max(run.place for run in self.journal.runs.values())
        self.journal.queue.append(id)

    def _queue_in_place(self, run: Run) -> None:
        queued = [self.journal.runs[f"buy/{id}"] for id in self.journal.queue]
        ahead = [each for each in queued if each.stage != "permit" or each.place < run.place]
        self.journal.queue.insert(len(ahead), run.id)

    def approve(self, id: str, *, granted: bool) -> bool:
        if (run := self.order(id)) is None:
            self.journal.late_calls_h[f"buy/{id}"] = self.now_h
            self.journal.dropped_from_archive_h.pop(f"buy/{id}", None)
            return False
        run.keyed_h = self.now_h
        if run.is_open and run.approved is None:
            run.approved = granted
        return run.is_open

    def cancel(self, id: str) -> None:
        run = self.journal.runs[f"buy/{id}"]
        if run.stage == "child":
            self._end(self.journal.runs[f"dispatch/{id}"], "refused")
        self._refuse(run)

    def terminate(self, id: str) -> int:
        """Returns the number of compensations that did not run."""
        run = self.journal.runs[f"buy/{id}"]
        self._end(run, "stuck" if run.is_charged else "refused")
        return 2 * run.is_charged

    def close_run(self, name: str) -> None:
        run = self.journal.runs[name]
        run.is_closed = True
        self._end(run, "refused", run.result)

    def rewind(self, id: str) -> None:
        run = self.journal.runs[f"buy/{id}"]
        run.stage = "permit"
        run.parts.remove("inspected")
        self.journal.queue.remove(id)
        self._queue_last(id)

    def print_flyer(self, id: str, shopper: str) -> None:
        run = self._start("flyer", id, "done", shopper=shopper, ended_h=self.now_h)
        self._act(run, f"print {id}")
        if shopper:
            self._emit(shopper, "Deposited", cents=2, note=f"voucher {id}", request=self.request, through_run=run)

    def engrave(self, gift: str) -> None:
        """The id of a job deduplicates until retention removes the job."""
        if f"{ENGRAVING}/{gift}" not in self.journal.runs:
            self._start(ENGRAVING, gift, "engraver")

    def stop_engraving(self, gift: str) -> None:
        self._end(self.journal.runs[f"{ENGRAVING}/{gift}"], "refused")

    @property
    def permits(self) -> int:
        return 0 if self.now_h < self.journal.counters_closed_until_h else self.journal.counters

    def _dispatch(self, run: Run) -> None:
        self._start("dispatch", run.id, "timer", subject=run.subject, due_h=self.now_h + SHIPPING_H, parent=run.name)

    def _advance_order(self, run: Run) -> None:
        if run.stage == "permit" and run.id in self.journal.queue[: self.permits]:
            run.stage = "approval"
            if not run.is_charged:
                self._act(run, f"charge {run.id}")
                self._credit(run, run.shopper, 3, "discount")
                self._credit(run, SPONSOR, -3, "sponsors")
                run.is_charged, run.parts = True, ["charged"]
        elif run.stage == "approval" and run.approved is False:
            self._refuse(run)
        elif run.stage == "approval" and run.approved:
            run.parts.append("inspected")
            run.stage = "held" if run.id in self.garbled else "child"
            if run.stage == "child":
                self.journal.queue.remove(run.id)
                self._dispatch(run)
        elif run.stage == "child" and (child := self.journal.runs[f"dispatch/{run.id}"]).stage == "done":
            self._credit(run, run.shopper, 1, "cashback")
            if run.version >= 2:
                self._act(run, f"thank {run.id}")
            run.parts.append("shipped")
            run.stage, run.due_h = "timer", self.now_h + RETURNS_H
            run.result = "delivered" if child.result else "collected"
        elif run.stage == "timer" and run.due_h <= self.now_h:
            self._end(run, "done", run.result)

    # Asking and steering

    def _start_repair(self, id: str, shopper: str, version: int) -> Run:
        attributes = {"shopper": shopper, "draft": "yes"}
        return self._start(REPAIR, id, "work", shopper=shopper, version=version, attributes=attributes)

    def ask(self, question: Question) -> int | str | None:
        """Returns the answer, or None while the request is open."""
        id, shopper, cents, key, _ = question
        run = self.journal.runs.get(f"{REPAIR}/{id}") or self._start_repair(id, shopper, min(self.release, 2))
        if key not in self.journal.answers and key not in run.requests:
            run.keyed_h = self.now_h
            if run.is_open:
                run.requests[key] = cents
                run.is_woken = run.stage == "held"
            else:
                self.journal.answers[key] = "RunEnded"
        self.settle()
        return self.journal.answers.get(key)

    def fork(self, name: str, id: str, step: str | None) -> None:
        original = self.journal.runs[name]
        run = self._start_repair(id, original.shopper, original.version)
        run.fork_of = name
        if step is not None:
            run.stage, run.price = step, original.price
            run.attributes = original.attributes  # the replay sets them, even in a paused workflow
            run.fork_points = original.fork_points[: original.fork_points.index(step)]

    def pause(self, name: str) -> None:
        run = self.journal.runs[name]
        run.is_paused, run.keyed_h = True, self.now_h
        if run.stage == "permit":
            self.journal.queue.remove(run.id)

    def resume(self, name: str) -> None:
        run = self.journal.runs[name]
        run.is_paused, run.keyed_h = False, self.now_h
        if run.stage == "permit":
            self._queue_in_place(run)
        elif run.stage == "held":
            run.stage = "order_spare"
        elif run.stage == "retry":
            if run.due_h > self.now_h:
                run.dropped_due_h = run.due_h
            run.due_h = self.now_h

    def terminate_tree(self, name: str) -> None:
        for run in self.journal.runs.values():
            if run.is_open and name in (run.name, run.parent):
                self._end(run, "stuck" if run.is_charged else "refused")

    def _advance_repair(self, run: Run) -> None:
        run.is_woken = False
        while run.stage == "work" and run.requests:
            cents = run.requests.pop(key := next(iter(run.requests)))
            run.price += max(cents, 0)
            self.journal.answers[key] = "Rejected" if cents < 0 else run.price
            run.stage = "work" if cents else "write_bill"
        if run.stage == "write_bill":
            self.bills.add((run.id, run.incarnation))
            run.stage = "order_spare"
        if run.stage == "order_spare" or (run.stage == "retry" and run.due_h <= self.now_h):
            run.attributes = {"shopper": run.shopper, "price": str(run.price)}
            run.fork_points = "write_bill", "order_spare"
            self.supplier_calls[run.id] += 1
            if run.stage == "order_spare" and self.supplier_is_down:
                run.dropped_due_h = None
            if self.supplier_is_down:
                run.stage, run.due_h = "held" if run.stage == "retry" else "retry", self.now_h + RETRY_H
            else:
                self._act(run, f"supply {run.id}")
                self._dispatch(run)
                run.stage = "child"
        if run.stage == "child" and self.journal.runs[f"dispatch/{run.id}"].stage == "done":
            if run.version >= 2:
                self._act(run, f"thank {run.id}")
            self._end(run, "done", run.price)

    # Bookings and payouts

    def begin(self, workflow: str, id: str, style: str = "") -> Run:
        first = STEPS[workflow][0]
        self.booking_ids += workflow == BOOKING
        return self._start(workflow, id, "ready", step=first, first_step=first, style=style, seat=id)

    def fork_from(self, original: Run, id: str, step: str) -> None:
        run = self.begin(original.workflow, id, original.style)
        run.fork_of = original.name
        if step != run.first_step:
            original.has_forks = True
            run.step = run.first_step = step
            run.seat = original.seat
            run.price = original.price
            run.result = original.result
            run.pays_again = step == "collect" and original.step == "notify" and original.style == "except"
            run.shares_seat = original.shares_seat or original.stage == "done" or run.pays_again

    def rewind_to(self, run: Run, step: str) -> None:
        if run.step == "notify" and run.dropped_price is None:
            run.dropped_price = run.price
        run.stage = "ready"
        run.step = step

    def end_early(self, run: Run, phase: str, *, is_terminated: bool) -> None:
        self.seats_since_backup.add(run.seat)
        run.is_terminated = is_terminated
        if is_terminated:
            self._end(run, phase, run.result)
        else:
            self._fail(run)

    def _fail(self, run: Run) -> None:
        if run.style == "except" and run.shares_seat:
            run.stage = "held"
            run.needs_force = True
        else:
            self._end(run, "refused", run.result)

    def sql_key(self, run: Run) -> SqlKey:
        return run.id, run.incarnation, None if run.dropped_price in (None, run.price) else run.price

    def _passes(self, run: Run) -> bool:
        """Returns whether the run's step succeeds. Otherwise the run ends or is held."""
        if self.trouble == f"{run.step} declines":
            self._fail(run)
        elif self.trouble == f"{run.step} fails":
            run.stage = "held"
        return run.stage == "ready"

    def _advance_booking(self, run: Run) -> None:
        self.seats_since_backup.add(run.seat)
        family = self.journal.bookings.setdefault(run.seat, [])
        if run not in family:
            family.append(run)
        if run.step == "hold_seat":
            run.step = "collect"
        if run.step == "collect" and (run.id in self.collected or self._passes(run)):
            self.collected.add(run.id)
            run.step = "notify"
        if run.step == "notify" and self._passes(run):
            self._end(run, "done", run.seat)

    def _advance_payout(self, run: Run) -> None:
        if run.step == "quote":
            run.price = self.tariff
            run.step = "transfer_out"
        if run.step == "transfer_out":
            key = self.sql_key(run)
            if key not in self.sql_outcomes:
                self.payouts.append((run.id, run.price))
                self.sql_outcomes[key] = run.price, run.price
            run.result, argument = self.sql_outcomes[key]
            if argument not in (None, run.price):
                run.stage = "held"
                return
            run.step = "notify"
        if self._passes(run):
            self._end(run, "done", run.result)

    # Time

    def set_schedule(self, *, on: bool) -> None:
        self.journal.next_tick_h = (self.now_h // 24 + 1) * 24 if on else None

    def settle(self) -> None:
        """Does everything that is due."""
        for locker, (due_h, parcel) in list(self.journal.arrivals.items()):
            if due_h <= self.now_h:
                del self.journal.arrivals[locker]
                self.put_parcel(locker, parcel)
        for id, shopper in self.journal.shoppers.items():
            if shopper.bonus is not None and shopper.bonus[0] <= self.now_h:
                (_, cents, note, request), shopper.bonus = shopper.bonus, None
                self._emit(id, "Deposited", cents=cents, note=note, request=request)
        if self.journal.next_tick_h is not None and self.journal.next_tick_h <= self.now_h:
            tick = START + timedelta(days=self.now_h // 24)  # of several missed ticks, only the newest starts
            run = self._start("daily_summary", f"{SCHEDULE}@{tick:%Y-%m-%dT%H:%M:%SZ}", "done", ended_h=self.now_h)
            self._act(run, f"print summary {tick:%Y-%m-%d}")
            self.set_schedule(on=True)
            if self.journal.summaries_hang:
                run.stage, run.due_h = "approval", self.now_h + SUMMARY_TIMEOUT_H
        self._advance_runs()

    def _advance_runs(self) -> None:
        for run in self.runs("daily_summary", "approval"):
            if run.due_h <= self.now_h:
                self._end(run, "refused")
        for child in self.runs("dispatch", "timer"):
            if child.due_h <= self.now_h:
                self._act(child, f"ship {child.id}")
                self._end(child, "done", self.address(child.subject) is not None)
        if self.engraver_is_on:
            for job in self.runs(ENGRAVING, "engraver"):
                self._act(job, f"engrave {job.id}")
                self._end(job, "done", job.id.upper())
        for run in self.runs(REPAIR):
            if not (run.is_paused or self.journal.repairs_are_paused):
                self._advance_repair(run)
        for run in self.runs(BOOKING, "ready"):
            self._advance_booking(run)
        for run in self.runs(PAYOUT, "ready"):
            self._advance_payout(run)
        stages = None
        while stages != (stages := [run.stage for run in self.runs("buy")]):
            for run in self.runs("buy"):
                if not run.is_paused:
                    self._advance_order(run)

    # Maintenance

    def sweep(self) -> None:
        self.journal.swept_h = self.now_h
        calls = self.journal.late_calls_h.items()
        self.journal.late_calls_h = {name: at_h for name, at_h in calls if at_h + KEY_WINDOW_H > self.now_h}
        for run in list(self.journal.runs.values()):
            parent = self.journal.runs.get(run.parent)
            is_needed = run.keyed_h + KEY_WINDOW_H > self.now_h or (parent is not None and parent.is_open)
            if run.stage in ("done", "refused") and run.ended_h + KEEP_H[run.workflow] <= self.now_h and not is_needed:
                run.is_removed = True
                del self.journal.runs[run.name]
                self.journal.removals[run.name] += 1

    def may_lack_events(self, table: str) -> bool:
        return self.journal.expiring_h.get(table, inf) <= self.journal.swept_h

    def accept_loss(self, table: str) -> None:
        if table == "picks":
            self.doubtful_baskets.update(self.journal.basket_versions)
        else:
            self.lost_weighings_h = max(self.lost_weighings_h, self.journal.swept_h - SCALE_KEEP_H)

    def archive(self) -> None:
        for shopper in self.journal.shoppers.values():
            for event in shopper.events:
                event.may_be_archived |= event.at_h + ARCHIVE_AFTER_H <= self.now_h
        self.journal.has_archive = True
        for name in self.journal.removals.keys() - self.journal.runs.keys() - self.journal.late_calls_h.keys():
            self.journal.dropped_from_archive_h.setdefault(name, self.now_h)
        if self.backup_h + REPLACED_SEGMENTS_STAY_H <= self.now_h:
            self.backup = None  # it may list segments that this pass has deleted

    def gone_from_archive(self) -> list[str]:
        """The removed runs of which the archive has no bytes after a pass."""
        dropped = self.journal.dropped_from_archive_h.items()
        return [name for name, at_h in dropped if at_h + REPLACED_SEGMENTS_STAY_H <= self.now_h]

    def copy(self) -> None:
        """A copy has no archive, and the backups of the old journal are not for it."""
        self.backup, self.journal.has_archive, self.has_lost_segments = None, False, False
        for shopper in self.journal.shoppers.values():
            for event in shopper.events:
                event.may_be_archived = False

    def back_up(self) -> None:
        self.backup, self.backup_h = deepcopy(self.journal), self.now_h
        self.seats_since_backup.clear()

    def restore(self) -> None:
        assert self.backup is not None
        self.has_lost_segments |= self.journal.has_archive
        self.lost_seats |= self.seats_since_backup
        self.current_tables.clear()
        self.was_restored = True
        self.journal, self.projections_may_stop = deepcopy(self.backup), True
        for run in self.runs(PAYOUT, "held"):
            if run.step == "transfer_out":
                run.stage = "ready"  # a starting node tries again, and the stored outcome may have changed
