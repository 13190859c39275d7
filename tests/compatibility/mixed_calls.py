"""Calls a released node, and finds entities on it."""

import json
from itertools import count

from tests.support.waiting import until


async def call_old(node, function, *arguments):
    node.stdin.write(json.dumps([function.__name__, *arguments]).encode() + b"\n")
    while not (line := await node.stdout.readline()).startswith(b"reply "):
        assert line, node.said
        node.said += line
    return json.loads(line.removeprefix(b"reply "))


def id_on(system, prefix, *, new):
    ids = (f"{prefix}{number}" for number in count())
    return next(id for id in ids if bool(system.region.shard_of(f"shared-till/{id}").epoch) == new)


async def shows(read, expected):
    async def matches():
        return await read() == expected

    await until(matches, f"the view shows {expected}")
