"""Runs ``read.py`` of 0.5.0, in its folder and with its arguments.

That program repeats two moves under their keys, and expects their first answers. The capacity service refuses those
keys. So this one checks the refusal, and takes each answer from the target pool's history.
"""

import runpy
import sys
from importlib import import_module
from pathlib import Path

import pytest

from actorkit import IdempotencyKeyReused
from examples.capacity_service.answers import ReserveAnswer, time_text
from examples.capacity_service.changes import Changed, change_reservation
from examples.capacity_service.entity import Pool
from examples.capacity_service.ids import full_id

ARRIVED_AT = {"booking": 2, "moving": 3}
"""The version of the target pool after each move."""


async def refused_move(system, pool_id, part, *, to_pool_id, **options):
    with pytest.raises(IdempotencyKeyReused):
        await change_reservation(system, pool_id, part, to_pool_id=to_pool_id, **options)
    version = ARRIVED_AT[part]
    state = (await system.state_at(Pool, to_pool_id, version=version)).state
    (successor,) = (name for name, known in state.reservations.items() if known.version == version)
    known = state.reservations[successor]
    id = full_id(to_pool_id, successor)
    answer = ReserveAnswer(id, to_pool_id, known.quantity, known.remaining, version, time_text(known.expires_at))
    return Changed(answer, {to_pool_id: version})


if __name__ == "__main__":
    sys.path[0] = str(Path.cwd())
    import_module("kit").change_reservation = refused_move
    runpy.run_path("read.py", run_name="__main__")
