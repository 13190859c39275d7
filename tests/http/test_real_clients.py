"""Requests as real clients send them, and a generated Python client."""

import asyncio
import gzip
import json
import subprocess
import sys
from unittest import mock

import pytest

from actorkit import Deleted
from actorkit.cli.api_server import ApiServer
from tests.http.servers import client_of, on_both, problem
from tests.http.shop import Cart, Put, by_header, shop_api
from tests.support.programs import directory_of

JSON = "application/json"
STREAM = "text/event-stream"


@on_both
async def test_head_is_get_without_a_body_a_stream_or_a_wait(http):
    for path in ("/cart/rows", "/openapi.json", "/checkout/1/status"):
        got = await http.get(path)
        head = await http.head(path)
        assert head.status_code == got.status_code
        assert head.headers["Content-Length"] == str(len(got.content))
    assert (await http.head("/cart/rows", headers={"Accept": STREAM})).headers["Content-Type"] == STREAM
    await http.post("/checkout/1/start", json={"cents": 1})
    assert (await http.head("/checkout/1/result")).status_code == 202
    assert (await http.post("/cart/rows", json={})).headers["Allow"] == "GET, HEAD"


@on_both
async def test_accept_is_read_with_its_weights(http):
    cases = {
        "*/*": JSON,
        f"{JSON}, {STREAM};q=0.1": JSON,
        f"{STREAM}; Q=0": JSON,
        f"{STREAM};q=.5, */*": JSON,
        f"{STREAM}ing": JSON,
        "Text/Event-Stream; charset=utf-8": STREAM,
        f"{JSON}, {STREAM}": STREAM,
        f"*/*, {JSON};q=0.2, {STREAM};q=0.5": STREAM,
    }
    for accept, expected in cases.items():
        for lines in ([accept], accept.split(", ")):
            response = await http.head("/cart/rows", headers=[("Accept", line) for line in lines])
            assert response.headers["Content-Type"] == expected, lines


async def test_a_quoted_key_is_the_same_key(http):
    for count, keys in enumerate([("k", '"k"'), ('a"\\b', r'"a\"\\b"'), ("k" * 256, f'"{"k" * 256}"'), ('"k',)], 1):
        for key in keys:
            put = await http.post("/cart/1/put", json={"item": "fig"}, headers={"Idempotency-Key": key})
            assert put.json() == count


async def test_a_quoted_key_needs_no_read_of_its_own(http, system):
    with mock.patch.object(system.store, "find_key", side_effect=AssertionError("the journal was read")):
        put = await http.post("/cart/1/put", json={"item": "fig"}, headers={"Idempotency-Key": '"k"'})
    assert put.json() == 1


async def test_quotes_within_a_quoted_key_make_another_key(http):
    for count, key in enumerate([r'"\"k\""', '"k"'], 1):
        put = await http.post("/cart/1/put", json={"item": "fig"}, headers={"Idempotency-Key": key})
        assert put.json() == count


async def test_the_server_of_a_node_does_not_unpack_a_body(system):
    received = []

    async def authorize(call):
        received.append(await call.request.read())
        return by_header(call)

    packed = gzip.compress(b"{}")
    server = ApiServer(shop_api(system, authorize), system)
    server.bind("127.0.0.1:0")
    await server.start()
    server.listen()
    try:
        async with client_of(f"http://{server.address}") as http:
            headers = {"Content-Type": JSON, "Content-Encoding": "gzip"}
            assert problem(await http.post("/cart/1/read", content=packed, headers=headers))[0] == 415
            assert received == [packed]
            assert (await http.post("/cart/1/read", json={}, headers={"Content-Encoding": "identity"})).json() == {}
    finally:
        await server.stop()


GENERATOR = directory_of("openapi-python-client")
VISIT = """
import compileall, sys
from shop import AuthenticatedClient
from shop.api.cart import cart_put, cart_rows
from shop.models import CartPutBody

assert compileall.compile_dir("shop", quiet=1)
options = {"prefix": "", "auth_header_name": "X-User", "httpx_args": {"trust_env": False}}
client = AuthenticatedClient(sys.argv[1], "ann", **options)
for attempt in range(2):
    put = cart_put.sync_detailed("a/b", client=client, body=CartPutBody(item="fig", count=2), idempotency_key="k")
    assert put.parsed == 2, put
assert cart_put.sync("a/b", client=client, body=CartPutBody(item="unicorn")).status == 409
page = cart_rows.sync(client=client, owner_in=["ann", "bob"], x_consistency_token=put.headers["X-Consistency-Token"])
print({entry.id: entry.value.item_count for entry in page.entries})
"""


@pytest.mark.slow
@pytest.mark.skipif(not GENERATOR.exists(), reason="the generator is missing; run `python -m tests.support.programs`")
async def test_a_generated_python_client_fills_a_cart_and_reads_a_page(serve, tmp_path, monkeypatch):
    async def python(*arguments):
        command = [sys.executable, *arguments]
        done = await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    http = await serve(
        events={Cart: [Put, Deleted]}, security={"user": {"type": "apiKey", "in": "header", "name": "X-User"}}
    )
    (tmp_path / "openapi.json").write_text((await http.get("/openapi.json")).text)
    (tmp_path / "config.json").write_text(json.dumps({"post_hooks": []}))
    monkeypatch.setenv("PYTHONPATH", str(GENERATOR))
    options = ["--path=openapi.json", "--config=config.json", "--meta=none", "--output-path=shop", "--fail-on-warning"]
    await python("-m", "openapi_python_client", "generate", *options)
    assert await python("-c", VISIT, str(http.base_url)) == "{'a/b': 2}\n"
