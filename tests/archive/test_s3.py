"""The archive in a real S3 server: SeaweedFS, on loopback, with explicit credentials and endpoint."""

import asyncio
import json
import os
import secrets
import subprocess
import sys
import traceback
from contextlib import suppress
from datetime import timedelta

import aiohttp
import obstore
import pytest
from obstore.store import S3Store

from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from actorkit.errors import JournalCorrupt, JournalUnavailable
from tests.archive.kit import JAR, SHARDS, ArchiveJar, actorkit, archive, everything, fill_last_year, opened, remove
from tests.processes.ports import free_port
from tests.support.programs import directory_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

KEY_ID, SECRET = f"id{secrets.token_hex(8)}", secrets.token_hex(16)


@pytest.fixture
def weed():
    program = directory_of("seaweedfs") / "bin" / "weed"
    if not program.exists():
        subprocess.run(
            [sys.executable, "-m", "tests.support.programs", "seaweedfs", directory_of("seaweedfs")], check=True
        )
    return program


@pytest.fixture
async def endpoint(weed, tmp_path, monkeypatch):
    """Starts a server with the bucket ``cold``, and sets the credentials. Nothing points beyond loopback."""
    home = tmp_path / "seaweedfs"
    home.mkdir()
    identity = {"name": "test", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]}
    (home / "s3.json").write_text(json.dumps({"identities": [identity]}))
    parts = ("master", "volume", "filer", "s3")
    ports = {f"{part}.port{kind}": free_port() for part in parts for kind in ("", ".grpc")}
    url = f"http://127.0.0.1:{ports['s3.port']}"
    options = ports | {
        "dir": home,
        "ip": "127.0.0.1",
        "ip.bind": "127.0.0.1",
        "s3.ip.bind": "127.0.0.1",
        "s3": "true",
        "s3.config": home / "s3.json",
        "s3.port.iceberg": 0,
        "master.telemetry": "false",
        "master.telemetry.url": f"http://127.0.0.1:{ports['master.port']}/unused",
        "master.volumeSizeLimitMB": 16,
        "volume.max": 30,
        "volume.minFreeSpace": "0",
    }
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    settings = {"ACCESS_KEY_ID": KEY_ID, "SECRET_ACCESS_KEY": SECRET, "ENDPOINT_URL": url, "METADATA_ENDPOINT": url}
    for name, value in settings.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    with (home / "log").open("wb") as log:
        arguments = [f"-{name}={value}" for name, value in options.items()]
        server = await asyncio.create_subprocess_exec(
            weed, "server", *arguments, cwd=home, env={"HOME": str(home), "TMPDIR": str(home)}, stdout=log, stderr=log
        )
    try:
        async with asyncio.timeout(120), aiohttp.ClientSession() as session:
            while not await is_ready(session, f"http://127.0.0.1:{ports['filer.port']}", url):
                assert server.returncode is None, (home / "log").read_text()
                await asyncio.sleep(0.5)
        yield url, server
    finally:
        with suppress(ProcessLookupError):
            server.kill()
        await server.wait()


async def is_ready(session, filer, s3):
    """Creates the bucket, which is a folder of the filer."""
    with suppress(aiohttp.ClientError):
        async with session.put(f"{filer}/buckets/cold/ready", data=b"x") as stored, session.get(s3):
            return stored.ok
    return False


def without_credentials(caught):
    text = "".join(traceback.format_exception(caught.value))
    return KEY_ID not in text and SECRET not in text


async def test_archiving_to_s3(endpoint, url, tmp_path, monkeypatch, small_segments):
    address, server = endpoint
    to = f"s3://cold/my shop?endpoint={address}"
    await fill_last_year(url)
    async with ActorSystem(url) as system:
        before = await everything(system.store)
        printed = await actorkit("journal", "archive", url, "--to", to, "--older-than", "90d")
        assert "30 records" in printed.stdout
        assert await system.get(ArchiveJar, "a").fill(1) == 56
        assert set(await everything(system.store)) > set(before)
        assert await system.store.archive.index.location() == to
    assert "31 records" in (await actorkit("journal", "verify", url)).stdout

    with monkeypatch.context() as patch:
        patch.setenv("AWS_SECRET_ACCESS_KEY", f"wrong{SECRET}")
        with pytest.raises(JournalUnavailable, match="credentials") as caught:
            await archive(url, None)
        assert without_credentials(caught)

    bucket = S3Store("cold", endpoint=address, client_options={"allow_http": True})
    first = min(each["path"] for each in await obstore.list(bucket, "my shop").collect_async())
    for damage in (lambda: obstore.put_async(bucket, first, b"short"), lambda: obstore.delete_async(bucket, first)):
        await damage()
        async with opened(url) as store:
            with pytest.raises(JournalCorrupt, match=first.rpartition("/")[2]):
                await store.read_stream(before[0].stream, after=0, limit=1)
            with pytest.raises(JournalCorrupt, match=first.rpartition("/")[2]):
                await everything(store)

    cleaned = f"sqlite:///{tmp_path}/cleaned.db"
    await fill_last_year(cleaned)
    await archive(cleaned, f"s3://cold/cleaned shop?endpoint={address}")
    async with opened(cleaned) as store:
        await remove(store, f"{JAR}/a", shard=shard_of(f"{JAR}/a", SHARDS))
    assert (await archive(cleaned, None)).cleanup.waiting_files == 2
    done = (await archive(cleaned, None, keep_replaced=timedelta(0))).cleanup
    assert (done.deleted_files, done.unlisted_files, done.problems) == (2, 0, [])
    assert await obstore.list(bucket, "cleaned shop/notes/replaced").collect_async() == []
    assert "20 records" in (await actorkit("journal", "verify", cleaned)).stdout

    other = f"sqlite:///{tmp_path}/other.db"
    await fill_last_year(other)
    # The endpoint comes from the environment this time.
    assert (await archive(other, "s3://cold/other")).records == 30
    server.kill()
    await server.wait()
    async with opened(other) as store:
        with pytest.raises(JournalUnavailable) as caught:
            await store.read_stream(f"{JAR}/b", after=0, limit=1)
        assert without_credentials(caught)
