"""The description is exact: schemathesis, with all its default checks, finds nothing."""

import asyncio
import sys
from collections import Counter
from contextlib import aclosing
from pathlib import Path

import pytest

from examples.capacity_service.entity import Pool
from examples.capacity_service.events import Held, Reserved, Resized
from tests.capacity_service.service import Client, serving, settings

pytestmark = pytest.mark.slow

# A schema cannot say that starts_at is before ends_at, that a token must be one of ours, or that
# a key was used before. So 400 and 422 are allowed for what fits the schema; everything else is as by default.
CONFIGURATION = f"""
hooks = '{Path(__file__).with_name("schemathesis_hooks.py")}'

[checks]
positive_data_acceptance.expected-statuses = ["2xx", "400", "401", "403", "404", "409", "422", "429", "503", "504"]
"""


async def run(service: Client, directory: Path, *arguments: str) -> None:
    (directory / "schemathesis.toml").write_text(CONFIGURATION)
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        "from schemathesis.cli import schemathesis; schemathesis()",
        "run",
        f"{service.base}/openapi.json",
        "--seed=1",
        *arguments,
        cwd=directory,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode != 0:
        pytest.fail(output.decode())
    assert " passed" in output.decode()


async def _event_types(service: Client, pool_id: str) -> Counter[type]:
    """Count the events after the three that the test has caused itself."""
    version = (await service.get(f"/rpc/pools/{pool_id}")).body["version"]
    async with aclosing(service.node.system.events(Pool, pool_id, after=3)) as events:
        return Counter([type((await anext(events)).event) for _ in range(3, version)])


@pytest.mark.heavy
@pytest.mark.verifies("P13")
async def test_schemathesis_finds_nothing(service: Client, tmp_path: Path) -> None:
    await service.pool("p", 100)
    await service.post("pools", {"pool_id": "hotel", "slots": {str(night): 10**9 for night in range(366)}})
    for guest in ("ann", "bob"):
        await service.reserve("hotel", reservation_id=guest, slots=["0"])
    await run(service, tmp_path, "--max-examples=40")
    events = await _event_types(service, "hotel")
    assert {Reserved, Held, Resized} <= set(events)


@pytest.mark.long
async def test_schemathesis_finds_nothing_where_tokens_are_asked_for(tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    file.write_text("s3cret\n")
    async with serving(settings(tmp_path, http_tokens=file), token="s3cret") as service:
        await run(
            service, tmp_path, "--max-examples=5", "--phases=coverage,fuzzing", "--header=Authorization: Bearer s3cret"
        )
