"""The comparison fills actorkit's caches, has long enough rounds, and checks deduplication."""

import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from actorkit.journal.settings import PostgresSettings
from actorkit.persistence.handling.key_filter import LOAD_AFTER_LOOK_UPS
from actorkit.persistence.settings import PersistenceSettings
from actorkit.sharding.settings import ShardingSettings
from bench.compare import transfers
from bench.compare.driver import Driver
from bench.compare.peers import BY_NAME, PEERS
from bench.compare.plans import WARM_COMMANDS, WARM_STREAMS, Load, Plan, plan_for
from bench.compare.processes import PeerFailed
from bench.compare.schedule import ENTITIES
from bench.compare.service.measuring import Plan as ServicePlan
from bench.compare.subject import Rounds, Subject, running
from bench.http import baskets

pytestmark = pytest.mark.heavy


def test_the_warm_up_exceeds_the_default_limits():
    assert PersistenceSettings().snapshot_every_events * ENTITIES < WARM_COMMANDS
    assert max(PostgresSettings().streams_cached_max, ShardingSettings().entities_max) < WARM_STREAMS
    assert ServicePlan().warm_up_each > LOAD_AFTER_LOOK_UPS


def test_every_published_round_lasts_at_least_five_seconds():
    plans = [plan_for(peer, quick=False) for peer in PEERS]
    assert min(plan.round_s for plan in (*plans, ServicePlan(), transfers.Plan())) >= 5
    assert baskets.SHAPES["steady"].round_s >= 5


def test_the_rounds_alternate():
    runs = []

    def subject(name):
        def peak(load, seconds):
            runs.append(name)
            return len(runs)

        return SimpleNamespace(lead_in=lambda load: None, peak=peak)

    rounds = Rounds({name: subject(name) for name in ("own", "baseline")}, Plan(rounds=2))
    rounds.play("many", Load(ENTITIES))
    assert rounds.rates == {"many": {"own": [1, 3], "baseline": [2, 4]}}


@pytest.mark.parametrize(("replies", "stored"), [(["a", "b"], 1), (["a", "a"], 2)])
def test_a_second_reply_or_a_second_event_fails_the_deduplication_check(replies, stored):
    answers = iter([{}, replies, {"0": stored}])
    program = SimpleNamespace(description=dict, ask=lambda method: next(answers))
    with pytest.raises(PeerFailed):
        Subject(BY_NAME["pekko"], Plan(), program, Driver(None, new_keys=False)).check_deduplication()


@pytest.mark.slow
@pytest.mark.parametrize("module", ["actorkit_commands", "one_statement"])
def test_a_program_stores_every_new_key_and_no_repeated_one(module, database, tmp_path):
    peer = replace(BY_NAME["actorkit"], command=lambda: [sys.executable, "-m", f"bench.compare.programs.{module}"])
    with running(peer, Plan(in_flight=4), database, tmp_path) as subject:
        subject.check_deduplication()
        subject.peak(Load(1, keyed=True), 0.05)
        subject.check_deduplication()
        assert subject.stored()[0] == subject.acknowledged > 4
        subject.peak(Load(ENTITIES, keyed=True, callers=2), 0.05)
        assert {key for key, count in subject.stored().items() if count} == {0, 1}
