"""The option types that the command lines of the node and of the replay share."""

import math
from typing import Any

import click


class Seconds(click.FloatRange):
    """A duration. Unlike click's own range, it refuses NaN."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        seconds = super().convert(value, param, ctx)
        if math.isnan(seconds):
            self.fail(f"expected a number of seconds, not {value}", param, ctx)
        return seconds
