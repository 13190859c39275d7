"""Serves a user's own web application in ``actorkit node``, with the node's load shedding, limits and orderly stop.

Start with `host.py`, which has the rules for every request. `aiohttp_server.py` applies them to an aiohttp application.
`asgi_guard.py` applies them to an ASGI one, which `uvicorn_server.py` runs. `starlette_errors.py` lets errors reach the
guard through Starlette, and `server_log.py` passes the servers' messages to the node's log.
"""
