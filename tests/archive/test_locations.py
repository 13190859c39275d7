import pytest

from actorkit.errors import ConfigurationError
from actorkit.journal.archive.locations import parse_location


@pytest.mark.parametrize(
    ("given", "normal"),
    [
        ("/srv/cold/", "/srv/cold"),
        (" /srv/./cold\n", "/srv/cold"),
        ("file:///srv/my%20cold", "/srv/my cold"),
        ("s3://bucket", "s3://bucket"),
        ("S3://bucket//shop/", "s3://bucket/shop"),
        ("s3://b/p?region=r&endpoint=http://127.0.0.1:1/", "s3://b/p?endpoint=http://127.0.0.1:1&region=r"),
    ],
)
def test_spellings_of_one_location_are_equal(given, normal):
    assert str(parse_location(given)) == str(parse_location(normal)) == normal


@pytest.mark.parametrize(
    "given",
    [
        "",
        "s3://",
        "s3:/bucket/hunter2",
        "s3://key:hunter2@bucket/shop",
        "s3://key:hunter2/more@bucket/shop",
        "s3://key:hunter2",
        "s3://bucket/shop?secret_access_key=hunter2",
        "s3://bucket/shop?hunter2",
        "s3://bucket/shop?endpoint=https://key:hunter2%40host",
        "s3://bucket/shop?endpoint=https://host?token=hunter2",
        "s3://bucket/../hunter2",
        "https://key:hunter2@host/bucket",
        "gs://bucket/shop",
    ],
)
def test_a_bad_location_is_refused_without_repeating_it(given):
    with pytest.raises(ConfigurationError) as caught:
        parse_location(given)
    assert "hunter2" not in str(caught.value)
