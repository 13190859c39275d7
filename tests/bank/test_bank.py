"""The bank example: its rules, past balances and what-ifs."""

import asyncio
from datetime import UTC, datetime, timedelta, timezone

import pytest

from actorkit import ActorSystem
from actorkit.testing import given
from examples.bank.__main__ import demonstrate
from examples.bank.entity import Bank, balances_at, history
from examples.bank.rules import Deposited, InvalidAmount, Ledger, Overdraft, Withdrawn, what_if
from examples.bank.workload import requests
from tests.docs.pages import blocks, shows

MICROSECOND = timedelta(microseconds=1)


def test_an_account_can_be_emptied_but_not_overdrawn():
    bank = given(Bank, Deposited("ann", 100))
    bank.when(lambda bank: bank.withdraw("ann", 100)).emits(Withdrawn("ann", 100)).replies(0)
    bank.when(lambda bank: bank.withdraw("ann", 101)).rejects(Overdraft, balance=100)
    bank.when(lambda bank: bank.withdraw("bob", 1)).rejects(Overdraft, balance=0)


@pytest.mark.parametrize("cents", [0, -5])
def test_an_amount_must_be_positive(cents):
    given(Bank).when(lambda bank: bank.deposit("ann", cents)).rejects(InvalidAmount)
    given(Bank).when(lambda bank: bank.withdraw("ann", cents)).rejects(InvalidAmount)


def test_a_what_if_decides_later_transactions_again():
    events = [Deposited("ann", 100), Withdrawn("ann", 80), Withdrawn("ann", 20)]
    assert what_if(events) == (Ledger({"ann": 0}, 3), [])
    assert what_if(events[1:]) == (Ledger(), events[1:])
    assert what_if([Deposited("ann", 50), *events[1:]]) == (Ledger({"ann": 30}, 2), [Withdrawn("ann", 80)])


async def test_past_balances_match_a_model_after_a_restart(actor_system):
    system = await actor_system(Bank)
    bank, model = system.get(Bank, "b"), [{}]
    assert await history(system, "b") == []
    for request in requests(60, accounts=3):
        await asyncio.sleep(1)
        sign, book = (1, bank.deposit) if isinstance(request, Deposited) else (-1, bank.withdraw)
        balance = model[-1].get(request.account, 0) + sign * request.cents
        if balance < 0:
            with pytest.raises(Overdraft):
                await book(request.account, request.cents)
        else:
            assert await book(request.account, request.cents) == balance
            model.append({**model[-1], request.account: balance})
    await system.stop()

    system = await actor_system(Bank, journal=system.store)
    booked = await history(system, "b")
    assert 0 < len(booked) < 60
    for (when, _), before, after in zip(booked, model[:-1], model[1:], strict=True):
        assert await balances_at(system, "b", when - MICROSECOND) == before
        assert await balances_at(system, "b", when.astimezone(timezone(timedelta(hours=-10)))) == after
    assert await balances_at(system, "b", datetime(1960, 1, 1, tzinfo=UTC)) == {}
    assert await balances_at(system, "b", datetime(2200, 1, 1, tzinfo=UTC)) == model[-1]
    assert what_if(requests(60, accounts=3))[0] == await system.get(Bank, "b").ledger()


async def test_the_program_prints_what_the_readme_shows(capsys):
    async with ActorSystem("memory://") as system:
        await demonstrate(system)
    (expected,) = blocks("../examples/bank/README.md", "text")
    assert shows(capsys.readouterr().out, expected)
