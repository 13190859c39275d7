"""The slots of a pool as bytes, for its entry in the view.

Each sale publishes the entry again, and every node decodes it. Bytes cost one copy, where a dict costs some work for
each slot. A query names the slots that it wants, so 8 bytes of a hash stand for an id. With ids of 128 characters, a
pool's slots would exceed the 64 KiB of a published value.

For ``n`` slots, the bytes have ``n`` keys, then ``n`` capacities, and then ``n`` numbers of remaining units.
"""

import struct
from collections.abc import Collection
from typing import Final

_PRIME: Final = 0x9E3779B97F4A7C55
"""Two ids that differ only within seven characters in a row never share a key. Others do once in 10**19."""
_KEY_BYTES: Final = 8
_NUMBER: Final = struct.Struct("<I")


def key_of(slot: str) -> bytes:
    return (int.from_bytes(slot.encode()) % _PRIME).to_bytes(_KEY_BYTES)


def pack_capacities(capacities: dict[str, int]) -> bytes:
    """Return the keys and the capacities, which no sale changes."""
    keys = [key_of(slot) for slot in capacities]
    return b"".join(keys + [capacity.to_bytes(4, "little") for capacity in capacities.values()])


def pack_numbers(numbers: Collection[int]) -> bytes:
    return struct.pack(f"<{len(numbers)}I", *numbers)


def find(packed: bytes, key: bytes) -> tuple[int, int] | None:
    """Return the capacity and the remaining units of a slot, or ``None`` if the pool lacks it."""
    count = len(packed) // (_KEY_BYTES + 2 * _NUMBER.size)
    keys_end = count * _KEY_BYTES
    offset = packed.find(key, 0, keys_end)
    while offset > 0 and offset % _KEY_BYTES:
        offset = packed.find(key, offset + 1, keys_end)
    if offset < 0:
        return None
    index = offset // _KEY_BYTES
    [capacity] = _NUMBER.unpack_from(packed, keys_end + index * _NUMBER.size)
    [remaining] = _NUMBER.unpack_from(packed, keys_end + (count + index) * _NUMBER.size)
    return capacity, remaining
