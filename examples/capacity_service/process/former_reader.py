"""The callbacks that ``settings`` had in 0.5.0, for commands that were built on them. The service uses neither."""

from __future__ import annotations

from pathlib import Path

import click

from actorkit.cli.config_file import read_entries
from examples.capacity_service.process.files import FILE_MAX_BYTES
from examples.capacity_service.process.settings import Address


def parse_address(context: click.Context, param: click.Parameter, value: object) -> Address | None:
    """The callback of an option that is a ``host:port``."""
    if value is None:
        return None
    try:
        return Address.parse(str(value).strip())
    except ValueError as error:
        raise click.BadParameter(str(error), context, param) from None


def read_config(context: click.Context, param: click.Parameter, value: Path | None) -> Path | None:
    """Make the file's keys the defaults of the options, so that the command line and the environment override them."""
    if value is None:
        return None
    options = [option for option in context.command.params if option is not param]
    names = {(flag.lstrip("-").replace("-", "_"),): str(option.name) for option in options for flag in option.opts}
    defaults = dict(context.default_map or {})
    for key, given in read_entries(value, FILE_MAX_BYTES).items():
        if key not in names:
            raise click.BadParameter(f"{given.place} is unknown.", context, param)
        defaults[names[key]] = given.value
        if not isinstance(defaults[names[key]], list):
            defaults[names[key]] = str(given.value)  # click would make a whole number of 1.5.
    context.default_map = defaults
    return value
