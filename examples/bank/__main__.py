"""``python -m examples.bank`` books random transactions, then prints past balances and a what-if."""

import tempfile
from contextlib import suppress
from typing import Final

import actorkit
from actorkit import ActorSystem
from examples.bank.entity import Bank, balances_at, history
from examples.bank.rules import Deposited, Overdraft, Withdrawn, what_if
from examples.bank.workload import requests

_REQUESTS: Final = 500


async def demonstrate(system: ActorSystem) -> None:
    bank = system.get(Bank, "main")
    for request in requests(_REQUESTS):
        book = bank.deposit if isinstance(request, Deposited) else bank.withdraw
        with suppress(Overdraft):
            await book(request.account, request.cents)
    booked = await history(system, "main")
    print(f"Booked {len(booked)} transactions and rejected {_REQUESTS - len(booked)} overdrafts.")

    events = [event for _, event in booked]
    account = next(event.account for event in events if isinstance(event, Withdrawn))
    print(f"\nThe balance of {account}, in cents:")
    for when, _ in (booked[0], booked[len(booked) // 2], booked[-1]):
        balances = await balances_at(system, "main", when)
        print(f"  at {when:%H:%M:%S.%f} UTC: {balances.get(account, 0)}")

    first = next(event for event in events if event.account == account)
    print(f"\nWhat if {first} had never happened?")
    altered, rejected = what_if(event for event in events if event is not first)
    for event in rejected:
        print(f"  {event} would be rejected.")
    real = (await bank.ledger()).balances[account]
    print(f"  {account} would have {altered.balances.get(account, 0)} cents instead of {real}.")


async def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        async with ActorSystem(f"sqlite:///{directory}/bank.db") as system:
            await demonstrate(system)


if __name__ == "__main__":
    actorkit.run(main())
