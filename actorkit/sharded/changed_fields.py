"""Shows that a state can be saved by checking only the fields whose bytes have changed. This module does no I/O.

Each turn of a sharded actor must leave a state that can be saved. To decode and compare all of it would make a command
that raises a counter cost as much as the largest field.
"""

from functools import lru_cache
from typing import Any, Final

import msgspec

from actorkit._base.serialization.encoding import Encoding

_STATE_MIN_BYTES: Final = 500
"""A smaller state is checked faster as a whole."""
_ARRAY_OF_ONE: Final = b"\x91"
_split: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode


def are_changes_savable(state: Any, encoded: bytes, savable: bytes) -> bool:
    """Compare a state's bytes with ones that can be saved. False means only that the whole state must be checked."""
    # ``__post_init__`` may check or change any field.
    if len(encoded) < _STATE_MIN_BYTES or hasattr(state, "__post_init__"):
        return False
    try:
        before = _split(savable)
        after = _split(encoded)
        for encoded_name, data in after.items():
            if data != before.get(encoded_name):
                name, encoding = _field_of(state.__class__, encoded_name)
                encoding.store((getattr(state, name),), encoded=_ARRAY_OF_ONE + data)
    except Exception:  # noqa: BLE001 - the user's classes may raise anything, and the whole check reports it
        return False
    return before.keys() <= after.keys()


@lru_cache(4096)
def _field_of(cls: Any, encoded_name: str) -> tuple[str, Encoding]:
    """Return a field's name, and its encoding inside a tuple. The tuple stands for the state's own level of nesting."""
    (field,) = [each for each in msgspec.structs.fields(cls) if each.encode_name == encoded_name]
    declared: Any = tuple
    return field.name, Encoding(declared[field.type], field.name, is_state=True)
