"""The stored form of a partition's address."""

import pytest

from actorkit._base.postgres.address import parse_address
from actorkit.errors import ConfigurationError
from actorkit.journal.postgres.partitions.addresses import resolve, stored_url

HOME = parse_address("postgresql://owner:hunter2@a/shop?sslmode=require&sslkey=/owner.key", {})


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://owner:hunter3@b/shop?sslpassword=hunter4",
        "postgresql://b/shop?password=hunter3&sslkey=/owner.key",
        "host=b dbname=shop user=owner password='hunter 3' sslpassword=hunter4",
    ],
)
def test_no_credential_is_stored(url):
    assert stored_url(parse_address(url, {}), HOME) == "postgresql://b/shop"


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://other@b:1,[::1]:2,c/a%2Fb%3F?schema=A%20%26%2Bb&pgbouncer=true",
        "postgresql:///shop?host=/run/my%20db&port=7&user=x%40y&schema=s",
        "postgresql:///shop?user=x&schema=s",
    ],
)
def test_an_address_survives_storage(url):
    given = parse_address(url, {})
    found = resolve(stored_url(given, HOME), HOME)
    for name in ("hosts", "database", "schema", "user", "pooled"):
        assert getattr(found, name) == getattr(given, name)


def test_a_process_uses_its_own_credentials():
    stored = stored_url(parse_address("postgresql://owner@b/shop?sslrootcert=/b.crt", {}), HOME)
    found = resolve(stored, parse_address("postgresql://node:pw@a/shop?sslmode=verify-full&schema=home", {}))
    assert (found.user, found.password, found.schema) == ("node", "pw", "actorkit")
    assert found.driver == {"sslmode": "verify-full", "sslrootcert": "/b.crt"}


def test_a_server_setting_is_rejected_instead_of_stored_or_ignored():
    with pytest.raises(ConfigurationError, match="options") as raised:
        stored_url(parse_address("postgresql://b/shop?options=-capp.token%3Dhunter3", {}), HOME)
    assert "hunter" not in str(raised.value)
