"""Reads and checks the options of a node, from the command line, the environment and a TOML file."""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

import click
import msgspec

from examples.capacity_service.options import Seconds
from examples.capacity_service.process.files import read_text

__all__ = ["Address", "NodeSettings", "Seconds", "option", "parse_address", "read_config"]

F = TypeVar("F", bound=Callable[..., Any])


class Address(msgspec.Struct, frozen=True):
    """A host and a port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Raises ``ValueError``. An IPv6 address stands in brackets."""
        host, colon, port = text.rpartition(":")
        bracketed = host.startswith("[") and host.endswith("]")
        if bracketed:
            host = host[1:-1]
        if not colon or not host or (":" in host and not bracketed) or not port.isdecimal() or int(port) > 65535:
            raise ValueError(f"{text!r} is not an address such as 127.0.0.1:8080")
        return cls(host, int(port))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class NodeSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The options of one node."""

    name: str
    http: Address
    journal: str
    shards: int
    http_tokens: Path | None
    request_deadline_s: float
    released_memory_s: float
    keys_max: int
    remoting: Address | None = None
    """The address for other nodes. ``None`` takes a free port on the interface that reaches the journal."""
    advertise: Address | None = None
    """The address at which other nodes reach this one, if it differs from ``remoting``."""
    operations: Address | None = None
    """The address of the operations port, or ``None`` for no such port."""
    operator_tokens: Path | None = None
    """Deprecated: the tokens that may drain the node through its HTTP port."""
    leave_delay_s: float = 0.0
    """A leaving node reports for this long that it is not ready, before it hands over its shards."""


def parse_address(context: click.Context, param: click.Parameter, value: object) -> Address | None:
    """The callback of an option that is a ``host:port``."""
    if value is None:
        return None
    try:
        return Address.parse(str(value).strip())
    except ValueError as error:
        raise click.BadParameter(str(error), context, param) from None


def option(name: str, *others: str, show_default: bool | str = True, **attributes: Any) -> Callable[[F], F]:
    """An option that is an environment variable and a key of the TOML file as well."""
    flags = [each for each in (name, *others) if each.startswith("-")]
    variables = ["ACTORKIT_" + flag.lstrip("-").upper().replace("-", "_") for flag in flags]
    return click.option(
        name,
        *others,
        envvar=variables if others else variables[0],
        show_envvar=True,
        show_default=show_default,
        **attributes,
    )


def read_config(context: click.Context, param: click.Parameter, value: Path | None) -> Path | None:
    """Makes the file's keys the defaults of the options, so that command line and environment win over them."""
    if value is None:
        return None
    try:
        keys = tomllib.loads(read_text(value))
    except OSError as error:
        raise click.BadParameter(f"{value} cannot be read: {error.strerror}", context, param) from None
    except (ValueError, RecursionError) as error:
        raise click.BadParameter(f"{value} is not TOML: {error}", context, param) from None
    context.default_map = {**(context.default_map or {}), **_defaults(context, param, value, keys)}
    return value


def _defaults(context: click.Context, param: click.Parameter, file: Path, keys: Mapping[str, Any]) -> dict[str, Any]:
    options = {option.name: option for option in context.command.params if option.name not in (None, param.name)}
    names = {flag.lstrip("-").replace("-", "_"): name for name, option in options.items() for flag in option.opts}
    defaults: dict[str, Any] = {}
    for key, value in keys.items():
        name = names.get(key.replace("-", "_"))
        if name is None:
            known = ", ".join(sorted(spelling.replace("_", "-") for spelling in names))
            raise click.BadParameter(f"{file} has the unknown key {key!r}. The keys are {known}.", context, param)
        if isinstance(value, bool | dict) or (isinstance(value, list) and options[name].type is not click.UNPROCESSED):
            raise click.BadParameter(
                f"{file} has a value of the wrong type for {key!r}. Use a string or a number.", context, param
            )
        # As text, the way it comes from elsewhere: click would make a whole number of 1.5.
        defaults[name] = value if isinstance(value, list) else str(value)
    return defaults
