"""Creates the data directories of PostgreSQL servers.

``initdb`` takes over a second of CPU time, and the tests start hundreds of servers. So a process runs it once, and
copies the result. Each copy gets its own system identifier, by which actorkit tells unrelated servers from standbys.
"""

from __future__ import annotations

import atexit
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

__all__ = ["copy_template", "initdb"]

_IDENTIFIER_BYTES = 8
_IDENTIFIER_IN_WAL = 24
"""The offset of the system identifier in a WAL segment. In ``pg_control`` it comes first."""
_CHECKSUM_BYTES = 4
_CRC32C_POLYNOMIAL = 0x82F63B78
_ALL_BITS = 0xFFFFFFFF


def initdb(programs: Path, data: Path, user: str | None) -> None:
    command = [programs / "initdb", "-D", data, "-U", "postgres", "-A", "trust", "-E", "UTF8"]
    subprocess.run(
        [*command, "--no-locale", "--no-sync"], check=True, user=user, cwd=data.parent, stdout=subprocess.DEVNULL
    )


def copy_template(programs: Path, data: Path, user: str | None) -> None:
    """Like ``initdb``, in a tenth of the time."""
    subprocess.run(["cp", "-R", _template(programs, user), data], check=True, user=user, cwd=data.parent)
    _renew_identifier(data)
    # actorkit takes an unchanged time of the statistics' last reset for a clean restart of the same server.
    for file in (data / "pg_stat").iterdir():
        file.unlink()


@cache
def _template(programs: Path, user: str | None) -> Path:
    directory = Path(tempfile.mkdtemp(prefix="actorkit-postgres-template-"))
    atexit.register(_remove, directory, os.getpid())
    if user is not None:
        shutil.chown(directory, user)
    initdb(programs, directory / "data", user)
    return directory / "data"


def _remove(directory: Path, owner_pid: int) -> None:
    if os.getpid() == owner_pid:  # A forked child inherits the exit handlers.
        shutil.rmtree(directory, ignore_errors=True)


def _renew_identifier(data: Path) -> None:
    # PostgreSQL shows the identifier as a signed number, and its own are positive.
    identifier = (1 + secrets.randbits(62)).to_bytes(_IDENTIFIER_BYTES, sys.byteorder)
    control_file = data / "global" / "pg_control"
    control = bytearray(control_file.read_bytes())
    former = control[:_IDENTIFIER_BYTES]
    size = _checksummed_size(control)
    control[:_IDENTIFIER_BYTES] = identifier
    control[size : size + _CHECKSUM_BYTES] = _checksums(control[:size])[-1]
    control_file.write_bytes(control)
    for segment in (data / "pg_wal").glob("0*"):
        with segment.open("r+b") as file:
            file.seek(_IDENTIFIER_IN_WAL)
            if file.read(_IDENTIFIER_BYTES) == former:
                file.seek(_IDENTIFIER_IN_WAL)
                file.write(identifier)


def _checksummed_size(control: bytearray) -> int:
    """Return the size of the fields that precede the checksum, which depends on the version. Only zeros follow it."""
    used = len(control.rstrip(b"\0"))
    checksums = _checksums(control[:used])
    for size in range(used - _CHECKSUM_BYTES, used + 1):
        if control[size : size + _CHECKSUM_BYTES] == checksums[size]:
            return size
    raise AssertionError("pg_control does not end with a CRC-32C of its fields.")


def _checksums(content: bytearray) -> list[bytes]:
    """Return the CRC-32C of each prefix of ``content``, beginning with the empty one."""
    crc = _ALL_BITS
    checksums = [bytes(_CHECKSUM_BYTES)]
    for byte in content:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (_CRC32C_POLYNOMIAL * (crc & 1))
        checksums.append((crc ^ _ALL_BITS).to_bytes(_CHECKSUM_BYTES, sys.byteorder))
    return checksums
