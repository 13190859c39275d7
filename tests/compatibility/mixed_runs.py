"""Starts a released node beside a new one, and follows runs on both."""

import inspect
import json
from contextlib import asynccontextmanager
from itertools import count

import pytest

from actorkit import ActorSystem
from tests.compatibility import rolling_steps
from tests.compatibility.old_programs import old
from tests.compatibility.rolling_steps import SETTINGS, SHARDS
from tests.support.waiting import until

ON_EACH_ENGINE = [
    pytest.mark.timeout(400),
    pytest.mark.parametrize(
        "url",
        [pytest.param("sqlite", marks=pytest.mark.slow), pytest.param("postgres", marks=pytest.mark.long)],
        indirect=True,
    ),
]


@asynccontextmanager
async def mixed(released, url):
    """Yield the old process and a new system. Each owns one shard."""
    async with old(released, inspect.getsource(rolling_steps), url) as node:
        assert node.ready, node.said
        async with ActorSystem(url, name="new", shards=SHARDS, settings=SETTINGS) as system:
            await until(lambda: system.region.served_shards)
            yield node, system


def id_on(system, workflow, *, new):
    return next(str(n) for n in count() if bool(system.region.shard_of(f"{workflow.name}/{n}").epoch) == new)


async def status_by(node, id):
    node.stdin.write(f"{id}\n".encode())
    while not (line := await node.stdout.readline()).startswith(b"status "):
        assert line, node.said
        node.said += line
    return json.loads(line.removeprefix(b"status "))


async def shown(run, field):
    async def value():
        return getattr(await run.status(), field)

    return await until(value, field)
