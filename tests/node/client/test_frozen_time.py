"""A Client in a test that freezes the time."""

import subprocess
import sys
from datetime import UTC, date, datetime
from zoneinfo import ZoneInfo

import pytest
import time_machine
from freezegun import freeze_time

from actorkit import ActorSystem, Client, Rejected, Run, State, StateActor, command, step, workflow

pytestmark = pytest.mark.thorough
NEW_YEAR = datetime(2019, 1, 1, tzinfo=UTC)
BERLIN = ZoneInfo("Europe/Berlin")


class Times(State):
    at: datetime | None = None
    day: date | None = None


class Expired(Rejected):
    at: datetime


class Card(StateActor[Times], name="frozen.card"):
    @command
    def use(self, at: datetime) -> Times:
        self.state = Times(at=at, day=datetime.now(UTC).date())
        return self.state

    @command
    def expire(self) -> None:
        error = Expired("expired")
        error.at = datetime.now(UTC)
        raise error


@step(name="frozen.now")
def now() -> datetime:
    return datetime.now(UTC)


@workflow(name="frozen.wait")
async def wait(run: Run) -> tuple[datetime, datetime]:
    await run.wait(str)
    return run.now, await now()


def modules_of_other_tests():
    """freezegun would resolve their lazy imports, with ``datetime`` replaced."""
    return [
        name
        for name in sys.modules
        if name.startswith(("tests.", "examples.", "bench.")) and not __name__.startswith(name)
    ]


FREEZERS = {
    "freezegun": lambda: freeze_time(NEW_YEAR, ignore=modules_of_other_tests()),
    "time-machine": lambda: time_machine.travel(NEW_YEAR, tick=False),
}


@pytest.fixture(params=["own system", "another node"])
def client(request, tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    with Client(lambda: ActorSystem(url, shards=4, operations="")) as node, Client(url) as client:
        if request.param == "own system":
            yield node
        else:
            node.run(lambda system: system.served())
            yield client


@pytest.mark.parametrize("freezer", FREEZERS)
def test_a_client_answers_and_keeps_its_timeout(client, freezer):
    card = client.get(Card, "a")
    run = client.get(wait, "a")
    with FREEZERS[freezer]():
        use = card.use.options(idempotency_key="k")
        times = client(use(datetime.now(BERLIN)), timeout_s=30)
        assert client(use(NEW_YEAR.astimezone(BERLIN)), timeout_s=30) == times
        with pytest.raises(Expired) as expired:
            client(card.expire(), timeout_s=30)
        client(run.start(), timeout_s=30)
        with pytest.raises(TimeoutError):
            client(run.result(), timeout_s=0.05)
        client(run.signal("go"), timeout_s=30)
        result = client(run.result(), timeout_s=30)
    assert times == Times(at=NEW_YEAR, day=date(2019, 1, 1))
    assert type(times.at) is datetime
    assert times.at.tzinfo is BERLIN
    assert expired.value.at == NEW_YEAR
    assert result == (NEW_YEAR, NEW_YEAR)


IMPORTED_WHILE_FROZEN = """
from freezegun import freeze_time
with freeze_time("2019-01-01"):
    from actorkit._base.serialization.encoding import Encoding
from datetime import datetime
from zoneinfo import ZoneInfo
_, stored = Encoding(datetime, "").store(datetime(2019, 1, 1, tzinfo=ZoneInfo("Europe/Berlin")), "at")
print(stored.tzinfo)
"""


def test_a_zone_is_stored_if_the_package_was_first_imported_while_the_time_was_frozen():
    printed = subprocess.check_output([sys.executable, "-c", IMPORTED_WHILE_FROZEN], text=True, timeout=60)
    assert printed.strip() == "Europe/Berlin"
