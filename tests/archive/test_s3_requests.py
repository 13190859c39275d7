"""The requests that obstore makes for an archive, against a stand-in for S3. test_s3.py uses a real server."""

import os

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from actorkit.journal.archive.locations import Bucket
from actorkit.journal.archive.s3 import S3Storage

pytestmark = pytest.mark.thorough


async def test_a_file_is_written_and_read_by_range(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    files = {}

    async def answer(request):
        if request.method == "PUT":
            files[request.path] = await request.read()
            return web.Response(headers={"ETag": '"1"'})
        if request.path not in files:
            return web.Response(status=404, text="<Code>NoSuchKey</Code>")
        data, part = files[request.path], request.http_range
        if part.start >= len(data):
            return web.Response(status=416)
        headers = {"ETag": '"1"', "Content-Range": f"bytes {part.start}-{part.stop - 1}/{len(data)}"}
        return web.Response(status=206, body=data[part], headers=headers)

    async with RawTestServer(answer, host="127.0.0.1") as server:
        storage = S3Storage(Bucket("archive", "shop", f"http://127.0.0.1:{server.port}", "test"), timeout_s=60)
        await storage.write("segment", b"0123456789")
        assert files == {"/archive/shop/segment": b"0123456789"}
        assert await storage.read("segment", 2, 3) == b"234"
        assert await storage.read("segment", 10, 3) == b""
        with pytest.raises(FileNotFoundError, match="404 NoSuchKey"):
            await storage.read("other", 0, 1)
