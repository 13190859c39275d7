"""``python -m examples.night_audit`` books one real week of a resort hotel, audits it, and serves the console."""

import asyncio
import gzip
import os
import tempfile
from collections import Counter
from contextlib import aclosing
from datetime import date, timedelta
from typing import Final

import actorkit
from actorkit import ActorSystem
from examples.capacity_service.replay import bookings
from examples.capacity_service.replay.command import BOOKINGS_FILE
from examples.night_audit.hotel import Booking, Night, night_audit

_WEEK: Final = [date(2016, 7, 25) + timedelta(days=day) for day in range(7)]
_ROOMS: Final = 250


def _stays() -> list[bookings.Booking]:
    with gzip.open(BOOKINGS_FILE, "rt") as lines:
        return [each for each in bookings.parse_bookings(lines) if each.hotel == "resort" and each.arrival in _WEEK]


async def _book(system: ActorSystem, stays: list[bookings.Booking]) -> Counter[date]:
    """Sends the bookings, cancellations and no-shows in the order in which they happened.

    Returns the number of messages that they have sent to each night.
    """
    by_number = {stay.number: stay for stay in stays}
    messages: Counter[date] = Counter()
    for step in bookings.command_stream(stays):
        stay = by_number[step.booking]
        booking = system.get(Booking, str(stay.number))
        is_no_show = step.op == "release" and stay.released == stay.arrival
        with actorkit.context(user="front-desk" if is_no_show else "website", request=step.key):
            if step.op == "reserve":
                messages.update(await booking.book(stay.arrival, stay.nights))
            elif is_no_show:
                messages.update(await booking.no_show())
            else:
                messages.update(await booking.cancel())
    return messages


async def _wait_for_messages(system: ActorSystem, night: date, count: int) -> None:
    """A night has one event for its opening, and one for each message."""
    async with aclosing(system.events(Night, str(night))) as events:
        async for event in events:
            if event.version > count:
                return


async def main() -> None:
    stays, operations = _stays(), os.environ.get("ACTORKIT_OPERATIONS", "127.0.0.1:9180")
    last = max(stay.arrival + timedelta(days=stay.nights) for stay in stays)
    with tempfile.TemporaryDirectory() as directory:
        journal = f"sqlite:///{directory}/hotel.db"
        async with ActorSystem(journal, name="hotel", operations=operations) as system:
            for day in range((last - _WEEK[0]).days + 1):
                await system.get(Night, str(_WEEK[0] + timedelta(days=day))).open(_ROOMS)
            messages = await _book(system, stays)
            for night in _WEEK:
                await _wait_for_messages(system, night, messages[night])
                await system.get(night_audit, str(night)).start()
            print(f"{len(stays)} bookings are in, and the console is at {system.console_url}. Stop with Ctrl-C.")
            print(f"Sign in with the link above, or with the output of: actorkit journal token {journal}", flush=True)
            await asyncio.Event().wait()


if __name__ == "__main__":
    actorkit.run(main())
