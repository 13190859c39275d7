"""Serves a user's own web application in ``actorkit node``, with the node's load shedding, limits and orderly stop.

Start with `host.py`, which has the rules for every request. `aiohttp_guard.py` applies them to an aiohttp application,
which `aiohttp_server.py` runs. `asgi_guard.py` applies them to an ASGI one, which `uvicorn_server.py` runs.
`applications.py` prepares either. `starlette_errors.py` lets errors reach the guard through Starlette,
`starlette_stream.py` has its streaming response, and `server_log.py` passes the servers' messages to the node's log.
`httptools_protocol.py` corrects uvicorn's faster parser.
"""
