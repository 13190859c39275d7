"""Requests go where the URL says, and an error of S3 is reported as what it is. All servers are mocks on loopback."""

import os
import socket
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from actorkit.errors import ConfigurationError, JournalCorrupt, JournalUnavailable
from actorkit.journal.archive.files import ArchiveFiles
from actorkit.journal.settings import ArchiveSettings

pytestmark = pytest.mark.thorough


@pytest.fixture
async def s3(monkeypatch):
    """A server that gives ``answer`` to every request. It is also the only endpoint and metadata address."""
    mock = SimpleNamespace(answer=(404, "<Code>NoSuchKey</Code>"), requests=[])

    async def answer(request):
        mock.requests.append(request)
        return web.Response(status=mock.answer[0], text=mock.answer[1])

    async def read(query=None):
        to = "s3://cold/shop" + (f"?endpoint={mock.url}" if query is None else query)
        await ArchiveFiles(to, ArchiveSettings(timeout_s=60)).read("file", 0, 1)

    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr("actorkit.journal.archive.s3._RETRIES", 0)
    async with RawTestServer(answer, host="127.0.0.1") as server:
        mock.url, mock.read = f"http://127.0.0.1:{server.port}", read
        given = {
            "ACCESS_KEY_ID": "KEYID",
            "SECRET_ACCESS_KEY": "s",
            "METADATA_ENDPOINT": mock.url,
            "ENDPOINT": mock.url,
        }
        for name, value in given.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        yield mock


async def test_the_url_beats_the_environment(s3, monkeypatch):
    for name in ("ENDPOINT_URL_S3", "ENDPOINT_URL", "ENDPOINT"):
        monkeypatch.setenv(f"AWS_{name}", f"{s3.url}/other")
    for name, value in {"REGION": "x", "BUCKET": "x", "ALLOW_HTTP": "no", "VIRTUAL_HOSTED_STYLE_REQUEST": "1"}.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    with pytest.raises(JournalCorrupt, match="missing"):
        await s3.read(f"?endpoint={s3.url}&region=mine")
    assert s3.requests[0].path == "/cold/shop/file"
    assert "/mine/s3/" in s3.requests[0].headers["Authorization"]


@pytest.mark.parametrize("end", ["\n", "\r\n", " "])
async def test_line_ends_in_the_environment_are_ignored(s3, monkeypatch, end):
    values = {"ACCESS_KEY_ID": "KEYID", "SESSION_TOKEN": "t", "DEFAULT_REGION": "r", "ENDPOINT_URL_S3": f"{s3.url}/e/"}
    for name, value in {**values, "REGION": "", "ENDPOINT_URL": ""}.items():
        monkeypatch.setenv(f"AWS_{name}", value + end)
    with pytest.raises(JournalCorrupt, match="missing"):
        await s3.read("")
    (request,) = s3.requests
    assert (request.path, request.headers["x-amz-security-token"]) == ("/e/cold/shop/file", "t")
    assert "=KEYID/" in request.headers["Authorization"]
    assert "/r/s3/" in request.headers["Authorization"]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ACCESS_KEY_ID", "hidden\nid"),
        ("AWS_SESSION_TOKEN", "hidden\x7f"),
        ("AWS_REGION", "eu central"),
        ("AWS_ENDPOINT", ""),
        ("AWS_ENDPOINT_URL", "127.0.0.1:9000"),
        ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:99999"),
        ("AWS_SKIP_SIGNATURE", "maybe"),
    ],
)
async def test_an_unusable_variable_is_named(s3, monkeypatch, name, value):
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigurationError, match=name) as caught:
        await s3.read("")
    assert "hidden" not in str(caught.value)
    assert s3.requests == []


@pytest.mark.parametrize(
    ("status", "code", "words"),
    [
        (404, "NoSuchBucket", "NoSuchBucket.*account"),
        (404, None, "S3 server"),
        (200, None, "S3 server"),
        (301, "PermanentRedirect", "another region"),
        (400, "AuthorizationHeaderMalformed", "another region"),
        (400, "ExpiredToken", "expired"),
        (403, "AccessDenied", "permission"),
        (403, "InvalidAccessKeyId", "key id"),
        (403, "SignatureDoesNotMatch", "secret key"),
        (403, "RequestTimeTooSkewed", "clock"),
        (403, "InvalidObjectState", "offline storage class"),
        (503, "SlowDown", "503 SlowDown.*Retry"),
    ],
)
async def test_an_answer_is_reported_as_what_it_is(s3, status, code, words):
    s3.answer = status, f"<Error><Code>{code}</Code>KEYID</Error>" if code else "<html>KEYID</html>"
    with pytest.raises(JournalUnavailable, match=words) as caught:
        await s3.read()
    assert "KEYID" not in str(caught.value)


async def test_a_failure_before_the_answer_is_reported_as_what_it_is(s3, monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(JournalUnavailable, match="refused the connection"):
            await s3.read(f"?endpoint=http://127.0.0.1:{closed.getsockname()[1]}")
    with pytest.raises(JournalUnavailable, match="TLS"):
        await s3.read(f"?endpoint={s3.url.replace('http', 'https')}")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(ConfigurationError, match="Set both"):
        await s3.read()
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    with pytest.raises(JournalUnavailable, match="AWS_ACCESS_KEY_ID"):
        await s3.read()
