"""An HTTP API for entities, workflows and views, generated from a list of what to expose.

Start with `Api` in `api.py`, which takes a request from `routes.py`, `runs.py`, `views.py` or `events.py` through
`access.py` to its answer. `streams.py` sends server-sent events, and `origins.py` has the CORS policy. `asgi.py` and
`aiohttp_app.py` connect the API to servers, and `openapi.py` describes it. `listener.py` accepts connections,
and `file_budget.py` limits them.

`hosting` serves a user's own application in `actorkit node`. `rules.py` has what that adds to all routes, `visits.py`
applies it to one request, `metric.py` counts that, and `callers.py` gives a route its user. They share `access.py`,
`keys.py`, `run_owners.py`, `owners.py` and `streams.py` with the generated routes.
"""

from actorkit.http.access import Allow, ApiCall
from actorkit.http.api import Api
from actorkit.http.callers import Caller, authorize
from actorkit.http.current import current_system
from actorkit.http.listener import Listener
from actorkit.http.owners import served_by
from actorkit.http.rules import configure_routes
from actorkit.http.settings import ApiSettings
from actorkit.http.streams import StreamEvent
from actorkit.http.token_cookie import WriteTokenCookie, read_your_writes, request_token

__all__ = [
    "Allow",
    "Api",
    "ApiCall",
    "ApiSettings",
    "Caller",
    "Listener",
    "StreamEvent",
    "WriteTokenCookie",
    "authorize",
    "configure_routes",
    "current_system",
    "read_your_writes",
    "request_token",
    "served_by",
]
