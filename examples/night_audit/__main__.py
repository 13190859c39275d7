"""``python -m examples.night_audit`` books one real week of a resort hotel, audits it, and serves the console."""

import asyncio
import gzip
import os
import tempfile
from datetime import date, timedelta
from typing import Final

import actorkit
from actorkit import ActorSystem
from examples.capacity_service.replay import bookings
from examples.capacity_service.replay.command import BOOKINGS_FILE
from examples.night_audit.hotel import Booking, Night, night_audit

_WEEK: Final = [date(2016, 7, 25) + timedelta(days=day) for day in range(7)]
_FOREVER_US: Final = 1 << 62
_ROOMS: Final = 250


def _stays() -> list[bookings.Booking]:
    with gzip.open(BOOKINGS_FILE, "rt") as lines:
        return [each for each in bookings.parse_bookings(lines) if each.hotel == "resort" and each.arrival in _WEEK]


async def _book(system: ActorSystem, stays: list[bookings.Booking]) -> None:
    """Sends the bookings, cancellations and no-shows in the order in which they happened."""
    by_number = {stay.number: stay for stay in stays}
    for step in bookings.command_stream(stays):
        stay = by_number[step.booking]
        booking, is_no_show = (
            system.get(Booking, str(stay.number)),
            step.op == "release" and stay.released == stay.arrival,
        )
        with actorkit.context(user="front-desk" if is_no_show else "website", request=step.key):
            if step.op == "reserve":
                await booking.book(stay.arrival, stay.nights)
            else:
                await (booking.no_show() if is_no_show else booking.cancel())


async def _has_undelivered_messages(system: ActorSystem) -> bool:
    due = await system.store.read_due(range(system.store.shards), until_us=_FOREVER_US, limit=1, skip=())
    return bool(due.items)


async def main() -> None:
    stays, operations = _stays(), os.environ.get("ACTORKIT_OPERATIONS", "127.0.0.1:9180")
    last = max(stay.arrival + timedelta(days=stay.nights) for stay in stays)
    with tempfile.TemporaryDirectory() as directory:
        journal = f"sqlite:///{directory}/hotel.db"
        async with ActorSystem(journal, name="hotel", operations=operations) as system:
            for day in range((last - _WEEK[0]).days + 1):
                await system.get(Night, str(_WEEK[0] + timedelta(days=day))).open(_ROOMS)
            await _book(system, stays)
            while await _has_undelivered_messages(system):
                await asyncio.sleep(0.1)
            for night in _WEEK:
                await system.get(night_audit, str(night)).start()
            print(f"{len(stays)} bookings are in, and the console is at {system.console_url}. Stop with Ctrl-C.")
            print(f"Sign in with the link above, or with the output of: actorkit journal token {journal}", flush=True)
            await asyncio.Event().wait()


if __name__ == "__main__":
    actorkit.run(main())
