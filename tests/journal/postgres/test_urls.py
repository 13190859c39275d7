"""PostgreSQL URLs as people paste them, and passwords that must never be shown."""

import pytest

from actorkit._base.postgres.address import parse_address
from actorkit.errors import ConfigurationError
from actorkit.journal.urls import journal_from_url, redact


@pytest.mark.parametrize(
    ("url", "password"),
    [
        ("postgres://app:a%2Fb@db:5433/shop", "a/b"),
        ("postgresql+asyncpg://app:a?b@db:5433/shop?ssl=require", "a?b"),
        ("postgresql+psycopg://app:a#[b]@db:5433/shop?keepalives=1&gssencmode=disable", "a#[b]"),
        ('"postgresql://app:a@b@db:5433/shop"\n', "a@b"),
        ("postgresql:///shop?host=db:5433&user=app&password=a+b", "a+b"),
        (r"host=db port = 5433 user=app password='a \'b' dbname=shop", "a 'b"),
    ],
)
def test_all_forms_name_the_same_database(url, password):
    address = parse_address(url, {})
    assert (address.place, address.user, address.password) == ("postgresql://db:5433/shop", "app", password)
    assert address.startup == {"application_name": "actorkit"}


@pytest.mark.parametrize("parameter", ["gssencmode=require", "require_auth=md5", "connect_timeout=soon", "sslsni=0"])
def test_a_parameter_that_cannot_be_honoured_is_named(parameter):
    with pytest.raises(ConfigurationError, match=parameter.partition("=")[0]):
        parse_address(f"postgresql://db/shop?{parameter}", {})


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://app:Secret/x@db/shop",
        "postgresql://app:123/Secret@db/shop",
        "postgresql://app:Secret",
        "postgress://app:Secret?x@db/shop",
        "mysql://app@db:1/shop?password=x@Secret",
        "host=db password='x Secret",
        "app:Secret@db/shop",
    ],
)
def test_a_malformed_url_does_not_show_its_password(url):
    with pytest.raises(ConfigurationError) as raised:
        journal_from_url(url)
    assert "Secret" not in str(raised.value) + redact(url)


@pytest.mark.parametrize("url", ["sqlite:////a:b@c.db", "postgresql://app@a:5432,[::1]:5433/shop?sslmode=require"])
def test_a_url_without_a_password_is_shown_as_it_is(url):
    assert redact(url) == url
