"""A small bank with everything that the console shows."""

import asyncio
from datetime import datetime, timedelta
from pathlib import Path

import msgspec

from actorkit import (
    Cron,
    Event,
    Limit,
    PersistentActor,
    Rejected,
    Rule,
    Run,
    State,
    applies,
    command,
    step,
    workflow,
)
from actorkit.projection import Table, key, on

HOSTILE = '<img src=x onerror="window.pwned=1"></script></textarea>\'&amp;{{7*7}}%2F/../?#=+ \u202e\r\n\x00é'
"""Text that breaks out of HTML, a template, a URL or a form field unless it is escaped."""


class ConDeposited(Event):
    cents: int
    note: str = ""


class ConWithdrawn(Event):
    cents: int


class Entry(msgspec.Struct, array_like=True):
    cents: int
    times: int


class Balance(State):
    cents: int = 0
    notes: dict[str, Entry] = msgspec.field(default_factory=dict)

    @applies(ConDeposited)
    def deposited(self, event: ConDeposited) -> None:
        self.cents += event.cents
        if event.note:
            entry = self.notes.setdefault(event.note, Entry(0, 0))
            entry.cents += event.cents
            entry.times += 1

    @applies(ConWithdrawn)
    def withdrawn(self, event: ConWithdrawn) -> None:
        if event.cents > self.cents:
            raise ValueError("overdrawn")
        self.cents -= event.cents


class ConAccount(PersistentActor[Balance, ConDeposited | ConWithdrawn], name="con-account"):
    @command
    def deposit(self, cents: int, note: str = "", times: int = 1) -> int:
        for _ in range(times):
            self.emit(ConDeposited(cents, note))
        return self.state.cents

    @command
    def withdraw(self, cents: int, why: str = "") -> int:
        if cents > self.state.cents:
            raise Rejected(f"not enough for {why}")
        self.emit(ConWithdrawn(cents))
        return self.state.cents

    @command
    def pay(self, to: str, cents: int) -> None:
        self.emit(ConWithdrawn(cents))
        self.send(self.get(ConAccount, to).deposit(cents, "payment"))

    @command
    def charge(self, other: str, cents: int, why: str) -> None:
        self.send(self.get(ConAccount, other).withdraw(cents, why))

    @command
    def plan_fee(self, name: str) -> None:
        self.remind(name, self.withdraw(1, name), after=timedelta(days=30))

    @command
    def close(self) -> None:
        self.delete()


class ConTotals(Table, name="con_totals"):
    account: str = key()
    cents: int = 0

    @on(ConDeposited)
    def deposited(self, event: ConDeposited) -> None:
        if event.cents == 13:
            raise ValueError(f"unlucky: {event.note}")
        self.cents += event.cents


class ConApproval(msgspec.Struct):
    by: str


_attempts: dict[str, int] = {}


@step(attempts=5)
async def con_flaky(name: str, failures: int) -> str:
    _attempts[name] = _attempts.get(name, 0) + 1
    if _attempts[name] <= failures:
        raise ConnectionError(f"no answer for {name}")
    return f"shipped {name}"


@step
async def con_rate(fix: str) -> int:
    return 2 if Path(fix).exists() else 0  # noqa: ASYNC240


@workflow
async def con_pack(run: Run, item: str) -> str:
    return f"packed {item}"


@workflow
async def con_order(run: Run, account: str, cents: int, failures: int = 0) -> str:
    """Has a compensated step, a timer, a child, a step that is retried, and a signal."""
    payer = run.get(ConAccount, account)
    await run.do(payer.withdraw(cents, "order"), undo=payer.deposit(cents, "refund"))
    await asyncio.sleep(0.01)
    await run.get(con_pack, run.id)("book")
    await con_flaky(run.id, failures)
    return (await run.wait(ConApproval, about=run.id)).by


@workflow
async def con_refused(run: Run, account: str) -> None:
    """Is rejected and compensated before anything is saved."""
    payer = run.get(ConAccount, account)
    await run.do(payer.withdraw(1), undo=payer.deposit(1))
    await payer.deposit(2)
    await payer.withdraw(10**9, "a yacht")


@workflow
async def con_buggy(run: Run, fix: str, text: str) -> str:
    """Is held until the file ``fix`` exists, which stands for a release with a fix."""
    if not Path(fix).exists():  # noqa: ASYNC240
        raise RuntimeError(text)
    return "fixed"


@workflow
async def con_divide(run: Run, fix: str) -> float:
    """Is held by a recorded reply, so only a rewind helps."""
    return 10 / await con_rate(fix)


desk = Limit("con-desk", total=Rule(at_once=1))


@workflow
async def con_queue(run: Run, tenant: str) -> str:
    async with desk(run, key=tenant):
        return await run.wait(str)


@workflow
async def con_report(run: Run, tick: datetime) -> None:
    pass


SCHEDULES = {"con-yearly": Cron("0 0 29 2 *").runs(con_report)}
