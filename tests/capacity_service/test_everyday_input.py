"""Files, bodies and times as editors and client libraries write them."""

from pathlib import Path

import click
import pytest

from examples.capacity_service.http.requests import parse_query
from examples.capacity_service.process.command_line import cli
from tests.capacity_service.service import Client, serving, settings

pytestmark = pytest.mark.thorough

JSON = {"Content-Type": "application/json"}


def configured(file: Path) -> dict[str, object]:
    return cli.commands["node"].make_context("node", ["--config", str(file)]).params


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_a_configuration_may_have_a_byte_order_mark(tmp_path: Path, end: str) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes(f'\ufeffshards = 8{end}journal = "sqlite:///zürich.db"{end}'.encode())
    assert (configured(file)["shards"], configured(file)["journal"]) == (8, "sqlite:///zürich.db")


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16"])
async def test_a_file_or_a_body_in_another_encoding_is_refused(tmp_path: Path, service: Client, encoding: str) -> None:
    file = tmp_path / "saved"
    file.write_text("# Zürich\n", encoding)
    with pytest.raises(click.ClickException, match="not UTF-8"):
        configured(file)
    with pytest.raises(click.ClickException, match="not UTF-8"):
        async with serving(settings(tmp_path, http_tokens=file)):
            pass
    body = '{"pool_id": "p", "capacity": 3, "region": "Zürich"}'.encode(encoding)
    answer = await service.request("POST", "/rpc/pools", data=body, headers=JSON)
    assert answer.status == 400
    assert "not UTF-8" in answer.body["detail"]


async def test_tokens_and_bodies_may_have_a_byte_order_mark(tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    file.write_bytes("\ufefffirst\r\n  # a comment\r\nsecond\r\n".encode())
    async with serving(settings(tmp_path, http_tokens=file), token="first") as client:
        body = '\ufeff{"pool_id": "p", "capacity": 3, "region": "Zürich"}'.encode()
        assert (await client.request("POST", "/rpc/pools", data=body, headers=JSON)).status == 200
        assert (await client.get("/rpc/pools/p")).body["region"] == "Zürich"


async def test_times_with_an_offset_are_the_same_instant_in_utc(service: Client) -> None:
    pool = {"pool_id": "p", "capacity": 1, "starts_at": "2026-01-31T08:00:00.000001+01:00"}
    made = await service.post("pools", pool, key="k")
    assert (await service.get("/rpc/pools/p")).body["starts_at"] == "2026-01-31T07:00:00.000001Z"
    again = await service.post("pools", {**pool, "starts_at": "2026-01-31T02:00:00.000001-05:00"}, key="k")
    assert (again.status, again.body) == (200, made.body)
    assert await service.pool_ids(starts_before="2026-01-31T07:00:01+00:00") == ["p"]
    assert await service.pool_ids(starts_before="2026-01-31T07:00:01+00:30") == []
    for offset in ("+01:00", "%2B01:00", "-01:00"):
        assert (await service.get(f"/rpc/pools/p?at_time=2999-01-01T00:00:00{offset}")).body["capacity"] == 1
    assert parse_query({"ends_after": "2026-01-31T08:00:00 01:00"}).filter().ends_after.hour == 7
