"""An HTTP API for entities, workflows and views, generated from a list of what to expose.

Start with `Api` in `api.py`, which takes a request from `routes.py`, `runs.py`, `views.py` or `events.py` through
`access.py` to its answer. `streams.py` sends server-sent events, and `origins.py` has the CORS policy. `asgi.py` and
`aiohttp_app.py` connect the API to servers, and `openapi.py` describes it. `listener.py` accepts connections,
and `file_budget.py` limits them. `hosting` serves a user's own application in `actorkit node`.
"""

from actorkit.http.access import Allow, ApiCall
from actorkit.http.api import Api
from actorkit.http.current import current_system
from actorkit.http.listener import Listener
from actorkit.http.settings import ApiSettings
from actorkit.http.token_cookie import WriteTokenCookie, request_token

__all__ = ["Allow", "Api", "ApiCall", "ApiSettings", "Listener", "WriteTokenCookie", "current_system", "request_token"]
