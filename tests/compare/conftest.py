import pytest


@pytest.fixture
def database(postgres):
    """The URL of a new database."""
    name = postgres.new_schema()
    postgres.make_database(name)
    return postgres.url.replace("/postgres?", f"/{name}?")
