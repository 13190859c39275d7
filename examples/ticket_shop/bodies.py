"""Checks request bodies before FastAPI parses them."""

import json
from typing import Final

from fastapi import HTTPException
from starlette.types import ASGIApp, Message, Receive, Scope, Send

__all__ = ["CheckedBodies"]

BODY_MAX_BYTES: Final = 16 << 10


class CheckedBodies:
    """Answers 413 to a large body without reading all of it, and 400 to a body that is not strict JSON."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        body = bytearray()

        async def checked() -> Message:
            message = await receive()
            if message["type"] == "http.request":
                body.extend(message.get("body", b""))
                if len(body) > BODY_MAX_BYTES:
                    raise HTTPException(413, f"the request body is larger than the limit of {BODY_MAX_BYTES} bytes")
                if body and not message.get("more_body"):
                    _check_json(body)
            return message

        await self._app(scope, checked, send)


def _check_json(body: bytearray) -> None:
    """Python's parser also accepts NaN and unpaired surrogates, which no response can contain."""
    try:
        json.dumps(json.loads(body), ensure_ascii=False, allow_nan=False).encode()
    except (ValueError, RecursionError) as error:
        raise HTTPException(400, f"the request body is not valid JSON: {error}") from None
