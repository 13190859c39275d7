"""The service's consistency tokens: the Base64 of a checksum, a format number, and each written pool with its version.

A new service should take the library's tokens, which ``configure_routes`` turns on. This one keeps its own format,
because during a deploy a client may show a new node's token to a node of the previous release, which reads no other.

A made-up token can only make its sender wait. A token without pools stands for every write that was answered so far.
"""

import re
from binascii import a2b_base64, b2a_base64
from collections.abc import Iterable
from typing import Final, NamedTuple
from zlib import crc32

TOKEN_HEADER: Final = "X-Consistency-Token"  # noqa: S105 - a name
TOKEN_PATTERN: Final = r"^[A-Za-z0-9+/]{1,1022}={0,2}\Z"  # noqa: S105 - not a secret
_CHECKSUM_BYTES: Final = 4
_TOKEN_MAX_CHARS: Final = 1020
"""The longest Base64 text that always matches the pattern."""

_covered: Final = re.compile(rb"1(?: [0-9]{1,19} [A-Za-z0-9._:-]{1,128})*").fullmatch


class Token(NamedTuple):
    """A write: the pool, and the version that it has brought it to."""

    pool_id: str
    version: int


def encode_token(pool_id: str, version: int) -> str:
    return _seal(f"1 {version} {pool_id}")


def encode_writes(writes: Iterable[Token]) -> str:
    """Return one token for several writes. It lists none of them if they do not all fit."""
    token = _seal("1" + "".join(f" {version} {pool_id}" for pool_id, version in writes))
    return token if len(token) <= _TOKEN_MAX_CHARS else _seal("1")


def _seal(text: str) -> str:
    covered = text.encode("ascii")
    return b2a_base64(crc32(covered).to_bytes(_CHECKSUM_BYTES, "big") + covered, newline=False).decode("ascii")


def decode_writes(text: str) -> list[Token]:
    """Return the writes that a token lists. Raises ``ValueError``."""
    covered = a2b_base64(text)[_CHECKSUM_BYTES:]
    if _covered(covered) is None:
        raise ValueError("the token has an unknown format")
    words = covered.decode("ascii").split()
    writes = [Token(pool_id, int(version)) for version, pool_id in zip(words[1::2], words[2::2], strict=True)]
    if text != encode_writes(writes):
        raise ValueError("the token is damaged")
    return writes
