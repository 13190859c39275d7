"""Finds limits and pools on a released and on a new node, and starts runs that use them."""

from itertools import count, product

from tests.compatibility import paused_queues as app

KINDS = ["limit", "pool"]


def is_on_new(system, stream):
    return bool(system.region.shard_of(stream).epoch)


def queues_on_both(system):
    """Return the kind and name of a limit and of a pool on each node."""
    return [
        (kind, next(name for name in app.NAMES if is_on_new(system, f"actorkit.{kind}/{name}") == new))
        for kind, new in product(KINDS, [False, True])
    ]


async def start_everywhere(system, workflow, queues):
    """For each queue, start a run on each node."""
    runs = []
    for (kind, name), new in product(queues, [False, True]):
        ids = (f"{kind}-{name}-{number}" for number in count())
        run = system.get(workflow, next(id for id in ids if is_on_new(system, f"{workflow.name}/{id}") == new))
        await run.start(kind, name)
        runs.append(run)
    return runs
