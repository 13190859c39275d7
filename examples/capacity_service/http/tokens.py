"""Tokens of two kinds.

A *consistency token* says which write a client has seen, in a form that it only carries around. It is the Base64 of a
checksum and what it covers: the token's own format, the sequence number of the write's event and its pool. The checksum
finds accidents, not forgers: a made-up token can do no more than let its sender wait. The token of a transaction lists
each of its pools. If they do not fit, it lists none, and stands for every write that was answered before it is shown.

*Bearer tokens* say that a client may ask at all, and their roles limit what it may do.
"""

import re
from binascii import Error, a2b_base64, b2a_base64
from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import Final, NamedTuple
from zlib import crc32

__all__ = [
    "TOKEN_PATTERN",
    "BearerTokens",
    "Token",
    "TokenError",
    "decode_token",
    "decode_writes",
    "encode_token",
    "encode_writes",
]

TOKEN_PATTERN: Final = r"^[A-Za-z0-9+/]{1,1022}={0,2}\Z"  # noqa: S105 - not a secret
_ROLES: Final = ("read", "sell")
_CHECKSUM_BYTES: Final = 4
_TOKEN_MAX_CHARS: Final = 1020
"""The longest Base64 text that always matches the pattern."""

_is_token: Final = re.compile(r"[A-Za-z0-9+/]{1,1022}={0,2}").fullmatch
_is_bearer: Final = re.compile(r"[A-Za-z0-9._~+/-]+=*").fullmatch
_covered: Final = re.compile(rb"1(?: [0-9]{1,19} [A-Za-z0-9._:-]{1,128})*").fullmatch


class TokenError(ValueError):
    """The text is not a token that a service of this version has made."""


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


def decode_token(text: str) -> Token:
    """Return the write that a token of one pool covers. Raises ``TokenError``."""
    writes = decode_writes(text)
    if len(writes) != 1:
        raise TokenError("the token covers several pools")
    return writes[0]


def decode_writes(text: str) -> list[Token]:
    """Return the writes that a token lists. Raises ``TokenError``."""
    if _is_token(text) is None:
        raise TokenError("a token must be Base64 of at most 1,024 characters")
    try:
        raw = a2b_base64(text, strict_mode=True)
    except Error:
        raise TokenError("the token is damaged: it is not in Base64") from None
    checksum, covered = raw[:_CHECKSUM_BYTES], raw[_CHECKSUM_BYTES:]
    if crc32(covered).to_bytes(_CHECKSUM_BYTES, "big") != checksum:
        raise TokenError("the token is damaged: its checksum is wrong")
    if _covered(covered) is None:
        raise TokenError("the token has an unknown format")
    words = covered.decode("ascii").split()
    writes = [Token(pool_id, int(version)) for version, pool_id in zip(words[1::2], words[2::2], strict=True)]
    if text != encode_writes(writes):
        raise TokenError("the token is damaged: it is not in canonical form")
    return writes


class BearerTokens:
    """The tokens that clients may show, kept as digests: a comparison of digests does not tell how near a guess was."""

    def __init__(self, roles: Mapping[str, str]) -> None:
        self._roles = {_digest(token): role for token, role in roles.items()}

    @classmethod
    def parse(cls, text: str) -> BearerTokens:
        """A line has a token and an optional role, unless it is empty or begins with #. Raises ``ValueError``."""
        lines = [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")]
        if not lines:
            raise ValueError("it contains no token")
        roles: dict[str, str] = {}
        for number, line in enumerate(lines, 1):
            token, *rest = line.split()
            role = " ".join(rest)
            if token.lower() in _ROLES:
                raise ValueError(f"token {number} is missing: write it before the role {token}")
            if _is_bearer(token) is None or role not in ("", *_ROLES):
                raise ValueError(
                    f"token {number} is invalid: use only letters, digits and ._~+/-, and then read, sell or no role"
                )
            if roles.setdefault(token, role) != role:
                raise ValueError(f"token {number} has another role on an earlier line: remove one of them")
        return cls(roles)

    def role(self, authorization: str) -> str | None:
        """Return the role of the token in an ``Authorization``: empty if it has none, and ``None`` if it is unknown."""
        scheme, _, token = authorization.partition(" ")
        if scheme.lower() != "bearer":
            return None
        return self._roles.get(_digest(token.strip()))


def _digest(token: str) -> bytes:
    return sha256(token.encode("utf-8", "replace")).digest()
