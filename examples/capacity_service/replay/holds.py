"""The two ends of a hold in a replay: its confirmation, and its expiry."""

import asyncio
import time
from collections.abc import Sequence

import msgspec

from examples.capacity_service.replay.bookings import ABANDONED_HOLD_S
from examples.capacity_service.replay.client import (
    ConfirmAllAnswer,
    ReleaseAnswer,
    ReservationAnswer,
    Response,
    ServiceClient,
)

POLL_S = 0.25


async def wait_for_expiry(client: ServiceClient, reservation_id: str, pool_id: str) -> int:
    """Wait until the service has freed a hold, and return a version of its pool that includes the expiry.

    Raises ``GaveUp``, and ``RuntimeError`` if the hold stays. The error ends the replay, which would otherwise wait
    this long for each of thousands of holds.
    """
    until_s = time.perf_counter() + ABANDONED_HOLD_S + client.patience_s
    while True:
        answer = await client.get(f"/rpc/reservations/{reservation_id}", pool_id=pool_id)
        if answer.ok:
            found = msgspec.json.decode(answer.body, type=ReservationAnswer)
            if found.status == "expired" and found.held == 0:
                return await _version_after(client, reservation_id, pool_id)
        if not answer.ok or time.perf_counter() > until_s:
            raise RuntimeError(f"The hold {reservation_id} should have expired, but its look-up is {answer.described}")
        await asyncio.sleep(POLL_S)


async def _version_after(client: ServiceClient, reservation_id: str, pool_id: str) -> int:
    """The release of an expired hold frees nothing, and answers with the pool's version."""
    body = {"reservation_id": reservation_id}
    key = "after-expiry-" + reservation_id.partition("~")[2]
    answer = await client.post("/rpc/release", body, key=key, pool_id=pool_id)
    if answer.ok:
        release = msgspec.json.decode(answer.body, type=ReleaseAnswer)
        if not release.released:
            return release.version
    raise RuntimeError(f"The hold {reservation_id} has expired, but its release got {answer.described}")


def is_confirmed(answer: Response, reservation_ids: Sequence[str], *, atomic: bool) -> bool:
    """Return whether each reservation now holds its unit without an expiry. Raises ``msgspec.DecodeError``."""
    if not answer.ok:
        return False
    if atomic:
        found = msgspec.json.decode(answer.body, type=ConfirmAllAnswer).reservations
    else:
        found = [msgspec.json.decode(answer.body, type=ReservationAnswer)]
    return found == [ReservationAnswer(each, held=1, status="held") for each in reservation_ids]
