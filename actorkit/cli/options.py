"""Option types that several commands share."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import TYPE_CHECKING, Final

import click

__all__ = ["Duration"]

_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_DURATION: Final = re.compile(r"(\d+(?:\.\d+)?) ?([smhd])", re.ASCII | re.IGNORECASE)
_DURATION_MAX: Final = timedelta(days=50 * 365)


if TYPE_CHECKING:
    _ParamType = click.ParamType[timedelta]
else:  # The class is not generic in click 8.2.
    _ParamType = click.ParamType


class Duration(_ParamType):
    """Converts a number with a unit, such as `90s`, `15m`, `12h` or `30d`, to a `timedelta` of at most 50 years."""

    name = "duration"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> timedelta:
        if isinstance(value, timedelta):
            return value
        found = _DURATION.fullmatch(str(value).strip())
        if found is None:
            self.fail(f"{value!r:.40} is not a duration. Give a number and a unit: 90s, 15m, 12h or 30d.", param, ctx)
        seconds = float(found[1]) * _SECONDS[found[2].lower()]
        if seconds > _DURATION_MAX.total_seconds():
            self.fail(f"{value!r:.40} is too long. Give at most {_DURATION_MAX.days}d.", param, ctx)
        return timedelta(seconds=seconds)
