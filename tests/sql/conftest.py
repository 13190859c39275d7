import pytest

from tests.sql.kit import Shop
from tests.workflow.kit import use_keys_of_0_4_0


@pytest.fixture(params=[False, True], ids=["sync", "async"])
def is_async(request):
    return request.param


@pytest.fixture
def role(postgres):
    """A role that owns the schema of the same name."""
    import psycopg  # noqa: PLC0415

    name = postgres.new_schema()
    with psycopg.connect(postgres.url) as admin:
        admin.execute(f"CREATE ROLE {name} LOGIN; CREATE SCHEMA AUTHORIZATION {name}")
    return name


@pytest.fixture
def on_postgres(postgres, role, is_async):
    return Shop(f"postgresql+psycopg://{role}@/postgres?host={postgres.directory}", is_async)


@pytest.fixture
def on_sqlite(tmp_path, is_async):
    return Shop(f"sqlite+pysqlite:///{tmp_path}/shop.db", is_async)


@pytest.fixture(params=["on_sqlite", pytest.param("on_postgres", marks=pytest.mark.slow)])
def shop(request, is_async):
    return request.getfixturevalue(request.param)


@pytest.fixture
def blocking(tmp_path):
    """A shop that also works on virtual time."""
    return Shop(f"sqlite+pysqlite:///{tmp_path}/shop.db")


@pytest.fixture
def keys_of_0_4_0(monkeypatch):
    """Step keys ignore a run's arguments, as those of release 0.4.0 and earlier did."""
    use_keys_of_0_4_0(monkeypatch)
