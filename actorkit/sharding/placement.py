"""Computes which node should own each shard. All nodes that see the same members get the same result.

This is consistent hashing (Karger et al., 1997) with bounded loads (Mirrokni, Thorup and Zadimoghaddam, 2018). Each
member has many points on a ring, and each shard has one. A shard goes to the first member after its point that still
has capacity. A member's capacity is slightly above its fair share, so the load is even, and few other shards move when
a node joins or leaves.

Points depend only on names, so a node that restarts under the same name gets its shards back. A placement is only a
goal. The store decides who owns a shard, so nodes that briefly disagree about the members do no harm.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b

LOAD_SLACK = 0.1
"""The fraction by which a member may exceed its fair share of shards (ε in Mirrokni et al.). With a smaller value the
load is more even, and more shards move when a node joins or leaves.
"""

_DIGEST_BYTES = 64
_POINT_BYTES = 6
"""The size of a point on the hash ring. With 48 bits collisions are very rare, and member names break the tie."""
_POINTS_OF_A_DIGEST = _DIGEST_BYTES // _POINT_BYTES
_DIGESTS = 3
"""The number of hashes per member. Three hashes give 30 points on the ring.

That keeps a member within about 20% of its fair share of shards, even before the load is capped.
"""
_MEMBERS_CACHED = 4_096


def place(shards: int, members: Iterable[str]) -> list[str]:
    """Return the name of the member that should own each shard, indexed by shard number.

    ``members`` must have at least one name. Order and duplicates do not matter. Placing 256 shards takes about 0.2 ms
    for ten members and 15 ms for 1,000 (60 ms the first time, before their points are cached).
    """
    names = sorted(set(members))
    left = [math.ceil(round((1 + LOAD_SLACK) * shards / len(names), 6))] * len(names)
    # Pack each point and its member's index into one integer, which is the fastest to sort and search.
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
    """Return the points of a member on the consistent-hashing ring."""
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
