"""Placement: which node should own which shard, the same on every node that sees the same members.

Every member stands at many points of a ring (virtual nodes), every shard at one; a shard goes to the first member that
follows its point and still has room. Room is a little more than the member's fair share, so that no node is given much
more than another, and when a node comes or goes, little else moves (consistent hashing: Karger et al., 1997; with
bounded loads: Mirrokni, Thorup and Zadimoghaddam, 2018).

Points depend on names alone: a node that is started again under its name gets its shards back.

A placement is only a wish: the lease in the store says who owns a shard, so that nodes with different views do no harm.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b

__all__ = ["LOAD_SLACK", "place"]

LOAD_SLACK = 0.1
"""ε of the paper: how much more than its fair share a member may be given. Less: evener load, and more shards move
when a node comes or goes."""

_DIGEST_BYTES = 64
_POINT_BYTES = 6
"""48 bits: among a million points two are hardly ever the same, and where they are, the name decides."""
_POINTS_OF_A_DIGEST = _DIGEST_BYTES // _POINT_BYTES
_DIGESTS = 3
"""30 points for each member: shares before bounding are within about a fifth of fair."""
_MEMBERS_CACHED = 4_096


def place(shards: int, members: Iterable[str]) -> list[str]:
    """The owner of each shard. Members are names, at least one: their order does not matter, and each counts once.

    256 shards on 1,000 members take some 15 ms (60 ms the first time, when their points are not known yet),
    on ten members 0.2 ms.
    """
    names = sorted(set(members))
    left = [math.ceil(round((1 + LOAD_SLACK) * shards / len(names), 6))] * len(names)
    # A point and the number of its member in one integer: sorting and searching these is fastest.
    bits = len(names).bit_length()
    ring = sorted([point << bits | number for number, name in enumerate(names) for point in _points(name)])
    mask, size = (1 << bits) - 1, len(ring)
    owners: list[str] = []
    for shard in range(shards):
        at = bisect_right(ring, _shard_point(shard) << bits)
        while not left[number := ring[at % size] & mask]:
            at += 1
        left[number] -= 1
        owners.append(names[number])
    return owners


@lru_cache(maxsize=_MEMBERS_CACHED)
def _points(name: str) -> tuple[int, ...]:
    """Returns the points of a member on the ring."""
    points: list[int] = []
    for number in range(_DIGESTS):
        digest = blake2b(f"{number}/{name}".encode(), digest_size=_DIGEST_BYTES, person=b"member").digest()
        points += [
            int.from_bytes(digest[start : start + _POINT_BYTES], "big")
            for start in range(0, _POINTS_OF_A_DIGEST * _POINT_BYTES, _POINT_BYTES)
        ]
    return tuple(points)


@lru_cache(maxsize=65_536)
def _shard_point(shard: int) -> int:
    digest = blake2b(str(shard).encode(), digest_size=_POINT_BYTES, person=b"shard").digest()
    return int.from_bytes(digest, "big")
