"""`configure_routes`: what the host adds to all routes of one application."""

from collections.abc import Collection, Mapping
from typing import Final

import msgspec

from actorkit.errors import ConfigurationError
from actorkit.http.failures import checked_statuses
from actorkit.http.metric import RequestMetric, registered_metric
from actorkit.http.owners import OWNER_HEADER
from actorkit.http.settings import ApiSettings

_ATTRIBUTE: Final = "__actorkit_routes__"


class Rules(msgspec.Struct, frozen=True):
    """The defaults are those of an application that has not called ``configure_routes``."""

    statuses: Mapping[str, int] = {}
    write_tokens: bool = False
    owner_header: str | None = None
    metric: RequestMetric | None = None
    unshed: frozenset[str] = frozenset()
    settings: ApiSettings = ApiSettings()


NO_RULES: Final = Rules()


def configure_routes(
    app: object,
    *,
    statuses: Mapping[str, int] | None = None,
    write_tokens: bool = True,
    owner_header: str | None = OWNER_HEADER,
    metric: str | None = "actorkit_http_request_duration_seconds",
    unshed: Collection[str] = (),
    settings: ApiSettings = ApiSettings(),  # noqa: B008 - frozen
) -> None:
    """Give all routes of an application the statuses, write tokens and owner hints of an `Api`, and a metric.

    Call it once, on the outermost application. It takes effect under `actorkit node` and `actorkit.testing.hosted`.

    Args:
        app: An application of aiohttp, FastAPI or Starlette, or another ASGI application that takes attributes.
        statuses: HTTP statuses for your rejections, by `code`. The default status is 409.
        write_tokens: Whether a request that writes returns `X-Consistency-Token`, for `read_your_writes`.
        owner_header: The header that names the owner of a request's one entity. `None` also turns off `Served-By`.
        metric: The name of a histogram of requests by method, route and status, or `None`.
        unshed: Paths that a busy node never answers with 429, such as health checks.
        settings: The limits of `Caller.stream` and `read_your_writes`. The node's options limit the bodies.

    Raises:
        ConfigurationError: A status is no error, `unshed` is one string, or the metric's name is taken.
    """
    if isinstance(unshed, str):
        raise ConfigurationError(f"unshed is the string {unshed!r}. Give a list, such as [{unshed!r}].")
    registered = None
    if metric is not None:
        registered = registered_metric(metric)
    rules = Rules(checked_statuses(statuses), write_tokens, owner_header, registered, frozenset(unshed), settings)
    try:
        vars(app)[_ATTRIBUTE] = rules  # aiohttp warns of ``setattr``.
    except TypeError:
        raise ConfigurationError(
            f"configure_routes got a {type(app).__name__}, which takes no attributes. Wrap it in an ASGI function."
        ) from None


def rules_of(*apps: object) -> Rules:
    """Return the rules of the first application that has any."""
    for app in apps:
        rules = getattr(app, _ATTRIBUTE, None)
        if isinstance(rules, Rules):
            return rules
    return NO_RULES
