"""The checks of ``--check`` that a start makes only when it opens its journal and its ports. None connects."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Sequence
from ipaddress import ip_address
from itertools import combinations
from typing import TYPE_CHECKING, Final

from actorkit._postgres.address import parse_address
from actorkit._postgres.dsn import postgres_body
from actorkit.cli.config_file import ConfigError, Given
from actorkit.journal.parts import parts_of
from actorkit.remoting.security import host_and_port, is_any_address

if TYPE_CHECKING:
    from actorkit.journal.protocols import Store

_DEFAULT_AUTHORITY: Final = "~/.postgresql/root.crt"


def check_journal_file(store: Store, place: str) -> None:
    """Check that SQLite could open or create the journal."""
    local = parts_of(store).local_file
    if local is None:
        return
    if local.file.is_dir():
        raise ConfigError(f"{place} names the directory {local.file}. Add the name of the journal's file.")
    if not local.file.parent.is_dir():
        raise ConfigError(f"{place} names a file in {local.file.parent}, which is no directory. Create it first.")
    if not os.access(local.file.parent, os.W_OK | os.X_OK) and not local.file.exists():
        raise ConfigError(f"{place} names a file in {local.file.parent}, where this user cannot write. Allow that.")


def check_tls_files(url: Given) -> None:
    """Check that the files exist that a connection to a PostgreSQL URL would load."""
    if postgres_body(str(url.value)) is None:
        return
    given = parse_address(str(url.value)).driver
    mode = given.get("sslmode", "")
    if mode == "disable" or "service" in given:
        return
    needed: list[str] = []
    if "sslcert" in given and mode:
        needed += ["sslcert", "sslkey"]
    if mode.startswith(("require", "verify")) and given.get("sslrootcert") != "system":
        needed += ["sslrootcert", "sslcrl"]
    for name in needed:
        if name in given and not os.access(given[name], os.R_OK):
            raise ConfigError(f"{url.place}: the file of the parameter {name} cannot be read. Correct its path.")
    has_authority = "sslrootcert" in given or os.path.exists(os.path.expanduser(_DEFAULT_AUTHORITY))
    if mode.startswith("verify") and not has_authority:
        raise ConfigError(
            f"{url.place} has sslmode={mode}, but there is no {_DEFAULT_AUTHORITY}. Name the authority of the "
            "server's certificate with sslrootcert=FILE, or with sslrootcert=system if it is a public one."
        )


def check_ports(addresses: Sequence[Given]) -> None:
    """Check that the addresses are this machine's and differ. A running node may have the ports, so none is taken."""
    for given in addresses:
        host, _ = host_and_port(str(given.value))
        if _is_foreign(host):
            raise ConfigError(f"{given.place} names {host}, which is no address of this machine. Use one, or *.")
    for one, other in combinations(addresses, 2):
        if _overlap(str(one.value), str(other.value)):
            raise ConfigError(f"{one.place} and {other.place} have the same port. Change one.")


def _is_foreign(host: str) -> bool:
    try:
        version = ip_address(host).version
    except ValueError:
        return False  # Only a name server knows.
    family = {4: socket.AF_INET, 6: socket.AF_INET6}[version]
    try:
        with socket.socket(family) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def _overlap(one: str, other: str) -> bool:
    host, port = host_and_port(one)
    other_host, other_port = host_and_port(other)
    if port != other_port or port == 0:
        return False
    is_one_family = (":" in host) == (":" in other_host)
    return host == other_host or (is_one_family and (is_any_address(one) or is_any_address(other)))
