"""The count of reservations on virtual cores."""

import sys
from dataclasses import replace
from pathlib import Path
from tempfile import gettempdir

import pytest

from bench.compare.processes import PeerFailed, scratch
from bench.compare.scale import callers
from bench.compare.scale.measuring import QUICK, measure_plan
from bench.compare.service.loads import reservation
from bench.compare.service.owners import Owners
from tests.support.programs import required

pytestmark = pytest.mark.heavy


def measured(plan, monkeypatch):
    required("cc")
    monkeypatch.setenv("PGPORT", "5432")  # The measurement sets it, and later tests must not see that.
    with scratch(Path(gettempdir())) as directory:
        return measure_plan(plan, Path(sys.executable), directory)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_short_run_routes_each_load_and_finds_the_reservations_stored(monkeypatch):
    plan = replace(QUICK, sizes=(2,), hot_size=2)
    (cluster,) = measured(plan, monkeypatch)["clusters"]
    rounds = {name: own["rounds"][0] for name, own in cluster["sides"].items()}
    assert rounds.keys() == callers.LOADS.keys()
    assert {name for name, own in rounds.items() if own["at_owner"] < 0.9} == {"any", "hot-any"}
    for own in rounds.values():
        busy_cores = own["per_second"] * own["service_cpu_us"] / 1e6
        assert 0 < busy_cores < 2.2
    counted = sum(own["per_second"] * plan.round_s for name, own in rounds.items() if name not in ("one", "separate"))
    assert cluster["verified"] > counted


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_failed_request_fails_the_run(monkeypatch):
    monkeypatch.setattr(callers, "reservation", lambda pool: reservation(pool + QUICK.pools_each))
    with pytest.raises(PeerFailed, match="a request failed: status 404"):
        measured(replace(QUICK, sizes=(1,)), monkeypatch)


def test_a_hint_is_followed_once_the_owner_has_answered_under_its_token():
    owners = Owners()
    assert not owners.learn(7, 8001, b"HTTP/1.1 200 OK\r\nPool-Owner: b\r\nServed-By: a")
    assert owners.port_of(7, 8003) == 8003
    assert owners.learn(9, 8002, b"HTTP/1.1 200 OK\r\nServed-By: b\r\nPool-Owner: b\r\nDate: today")
    assert owners.port_of(7, 8003) == 8002
    assert not owners.learn(5, 8001, b"HTTP/1.1 200 OK")
    assert owners.port_of(5, 8003) == 8003
    assert owners.port_of(None, 8003) == 8003
