"""Calls to the comparison's services."""

import json
from contextlib import closing
from http.client import HTTPConnection
from typing import Any


def post(port: int, route: str, body: object, key: str | None = None) -> tuple[int, Any]:
    headers = {} if key is None else {"Idempotency-Key": key}
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("POST", f"/rpc/{route}", json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, json.loads(response.read())
