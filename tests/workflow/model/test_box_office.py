"""Seats and money match after any sequence of actions without force."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from actorkit.testing import ActorSystems
from actorkit.workflow.replaying import forking
from tests.workflow.model import box_office
from tests.workflow.model.box_office import STYLES, actions, faults_after

pytestmark = pytest.mark.thorough

_orders = given(st.sampled_from(STYLES), st.sampled_from(["stalls", "stalls", "declines", "down"]), actions)
_generous = settings(suppress_health_check=list(HealthCheck), report_multiple_bugs=False)


def faults(style, bank, script):
    systems = ActorSystems(1)
    return systems.run(faults_after(systems, style, bank, script))


def check(style, bank, script):
    assert faults(style, bank, script) == []


@pytest.mark.slow
@pytest.mark.heavy
def test_seats_and_money_match():
    settings(_generous, max_examples=100)(_orders(check))()


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_wider_search_finds_no_mismatch():
    settings(_generous, max_examples=3_000, derandomize=False)(_orders(check))()


@pytest.mark.parametrize("style", STYLES)
def test_the_fork_of_a_stalled_order_gets_its_seats(style):
    check(style, "stalls", [("fork", 0, "stalls"), ("terminate", 1, None), ("fork", 0, "up"), ("fork", 1, "up")])
    assert box_office.ledger.charges == 1


async def _any_owner(_region, _journal, _original):
    return None


@pytest.mark.parametrize(
    ("name", "stand_in", "style", "bank", "script"),
    [
        ("_last_owner", _any_owner, "except", "stalls", [("fork", 0, "declines"), ("fork", 0, "up")]),
        ("reversals", lambda *_, **__: [], "except", "down", [("fork", 0, "up")]),
        ("reversals", lambda *_, **__: [], "if by result", "declines", [("fork", 0, "up")]),
        ("_lasting", lambda *_: [], "refund", "up", [("fork", 0, "up")]),
        ("_compensated", lambda *_: [], "undo", "declines", [("fork", 0, "up")]),
    ],
)
def test_the_ledger_notices_a_missing_check(monkeypatch, name, stand_in, style, bank, script):
    check(style, bank, script)
    monkeypatch.setattr(forking, name, stand_in)
    assert faults(style, bank, script)
