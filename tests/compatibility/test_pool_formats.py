"""The stored forms of pools and jobs, and the calls to a pool, are pinned in ``pools.json``.

``test_wire`` sees ``Attach`` and ``Report``, but not the arguments of calls. They are released, so only add fields
with defaults. ``python -m tests.compatibility.test_pool_formats`` records a change.
"""

import asyncio
import json
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest

from actorkit import Workers, step
from actorkit.persistence.declaration import entity_type_of
from actorkit.testing.systems import ALONE
from actorkit.workers.entity import PoolEntity
from actorkit.workers.state import PoolState
from actorkit.workflow.events import Attempts, Waits
from actorkit.workflow.settings import WorkflowSettings
from actorkit.workflow.storage.entity import RunEntity
from actorkit.workflow.storage.stored_state import stored_state
from tests.compatibility.formats import describe
from tests.workflow.kit import use_keys_of_0_4_0

RECORDED = Path(__file__).parent / "pools.json"


@step(on=Workers("pinned-pool"))
async def pinned_resize(width: int) -> None: ...


def formats():
    pools, runs, records = entity_type_of(PoolEntity), entity_type_of(RunEntity), {}

    def named(hint):
        return describe(msgspec.inspect.type_info(hint), records)

    for each in (PoolState, Attempts, Waits):
        named(each)
    handlers = {**pools.by_stored_name, **{name: runs.by_stored_name[name] for name in ("placed", "ticket_dropped")}}
    return {
        "events": {event.event_name: named(event) for event in pools.events},
        "calls": {
            name: ", ".join(f"{parameter}: {named(hint)}" for parameter, hint in handler.signature.hints.items())
            for name, handler in handlers.items()
        },
        "records": records,
    }


def test_events_and_calls_are_as_recorded():
    assert formats() == json.loads(RECORDED.read_text()), __doc__


@pytest.mark.parametrize(("by_arguments", "ticket"), [(False, 4743310183085508190), (True, 4551360862428804153)])
async def test_a_job_keeps_its_stream_its_options_and_the_id_of_its_ticket(
    actor_system, monkeypatch, by_arguments, ticket
):
    """A release that derived another id from a stored history would start each running step again."""
    if not by_arguments:
        use_keys_of_0_4_0(monkeypatch)
    workflows = WorkflowSettings(pools="workers")
    system = await actor_system(settings=msgspec.structs.replace(ALONE, workflows=workflows))
    await system.get(pinned_resize.options(key="k", priority=2).delayed(timedelta(seconds=1)), "a").start(3)
    await asyncio.sleep(2)
    (began,) = await system.store.read_stream("job.pinned_resize/a", after=0, limit=1)
    assert msgspec.msgpack.encode({"job_key": "k", "job_priority": 2, "job_delay_s": 1.0, "width": 3}) in began.payload
    pool = await stored_state(system.store, PoolEntity, "actorkit.pool/pinned-pool")
    assert list(pool.waiting) == [ticket]


if __name__ == "__main__":
    RECORDED.write_text(json.dumps(formats(), indent=1, sort_keys=True) + "\n")
