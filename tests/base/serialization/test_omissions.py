"""A record names the fields that it may omit, in the same bytes whether it stands alone or in a list."""

import msgspec
import pytest

from actorkit._base.serialization.exchange import exchanged_encoding
from actorkit._base.serialization.marks import OMITTED


@pytest.mark.parametrize("present", [0, 1, 14, 15, 16])
def test_the_mark_fits_a_map_of_any_size(present):
    cls = msgspec.defstruct("Wide", [(f"field{number}", int, 0) for number in range(16)], omit_defaults=True)
    value = cls(*[1] * present)
    alone = exchanged_encoding(cls, "a record")
    data = alone.encode(value)
    assert OMITTED in msgspec.msgpack.decode(data)
    assert alone.decode(data) == value
    assert exchanged_encoding(list[cls], "a list").encode([value]) == b"\x91" + data
