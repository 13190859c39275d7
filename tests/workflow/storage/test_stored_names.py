"""The names under which runs are stored and sent stay, whatever the Python names are. Calls to runs are typed."""

import msgspec
import pytest

from actorkit import Workflow, atomically
from actorkit._base.ids import PersistenceId
from actorkit.persistence.calls import NOWHERE
from actorkit.persistence.declaration import entity_type_of
from actorkit.testing import to
from actorkit.workflow import events
from actorkit.workflow.model.messages import HistorySummary, RunProgress
from actorkit.workflow.model.outcomes import StepOutcome
from actorkit.workflow.model.state import RunState
from actorkit.workflow.model.step_names import stored_label, transaction_label, transaction_name
from actorkit.workflow.output import ChannelParts, Cut
from actorkit.workflow.storage.calls import run_call
from actorkit.workflow.storage.entity import RunEntity
from tests.workflow.tills import Till

RUNS = entity_type_of(RunEntity)


def test_workflows_are_recognized_by_the_module_that_journals_have_recorded():
    assert Workflow.__module__ == "actorkit.workflow.declaration"


def test_events_and_handlers_keep_their_stored_names():
    assert {event.event_name for event in RUNS.events} == {
        *("Began", "Told", "Rewound", "Committed", "Superseded", "Signalled", "Heard", "Waits", "Published"),
        *("Held", "NotUndone", "Ended", "PauseRequested", "Paused", "Resumed", "Answered", "Sweeping"),
    }
    assert set(RUNS.by_stored_name) == {
        *("start", "replace", "signal", "cancel", "terminate", "rewind", "go_on", "watch", "observe", "grant"),
        *("revoke", "expirable", "expire", "status", "ending", "situation", "advance", "placed", "ticket_dropped"),
        *("start_with", "request", "is_asked", "pause", "unpause"),
        *("fork", "cancel_child", "terminate_tree", "sweep", "swept", "hand_over", "restart", "close", "reindex"),
    }


@pytest.mark.parametrize(
    ("record", "stored"),
    [
        (events.Waits, {"rests"}),
        (events.PartsPublished, {"said", "channel_said"}),
        (RunState, {"told", "said", "not_undone", "refusal"}),
        (RunProgress, {"heard", "not_undone", "refusal"}),
        (HistorySummary, {"told", "said"}),
        (Cut, {"said"}),
        (ChannelParts, {"said"}),
    ],
)
def test_renamed_fields_keep_their_stored_names(record, stored):
    assert set(record.__struct_encode_fields__) - set(record.__struct_fields__) == stored


def test_a_typed_call_binds_keywords_and_defaults():
    pid = PersistenceId("job", "j")
    complete = run_call(NOWHERE, pid, RunEntity.expire, 7, (), None)
    assert run_call(NOWHERE, pid, RunEntity.expire, 7, ended_parents=()).args == complete.args == (7, (), None)
    assert run_call(NOWHERE, pid, RunEntity.resume).handler.name == "go_on"
    with pytest.raises(TypeError, match="ended_parents"):
        run_call(NOWHERE, pid, RunEntity.expire, 7)


def test_a_transaction_keeps_its_name_digest_and_stored_replies():
    call = atomically(to(Till, "ann").take(5), to(Till, "bob").put(2), to(Till, "ann").put(3))
    signature = call.handler.signature
    assert transaction_name(call) == "atomically(Till.take, Till.put) of (ann, bob)"
    assert signature.digest(call.args).hex() == "1f524b579f8528ad7f4ce2c809d30ecd"
    assert signature.reply.encode((95, 102, 98)).hex() == "935f6662"
    assert (
        transaction_name(atomically(to(Till, "bob").cents(), to(Till, "ann").cents()))
        == "snapshot(Till.cents) of (bob, ann)"
    )


def test_a_long_name_is_cut_and_stays_distinct():
    def nights(last):
        return atomically(*(to(Till, f"hotel/night-{number}").take(1) for number in [*range(63), last]))

    shown = ", ".join(f"hotel/night-{number}" for number in range(7))
    assert transaction_name(nights(63)) == f"atomically(Till.take) of ({shown}, hot... a6b027e1)"
    assert transaction_name(nights(64)) != transaction_name(nights(63))


@pytest.mark.parametrize("id", ["ann", "a/b.c", ") of (", "x relayed", "x" * 256])
def test_the_label_follows_from_the_stored_name(id):
    till = to(Till, id)
    for call in (atomically(till.put(1), till.cents()), atomically(till.cents())):
        assert stored_label(StepOutcome(transaction_name(call), 1, b"digest", 0)) == transaction_label(call)


def test_events_are_stored_without_their_defaults():
    payload, decoded = RUNS.codec.encode(events.Progressed(1, b"x", 3))
    assert msgspec.msgpack.decode(payload) == {"count": 1, "outcomes": b"x", "rules": 3}
    assert decoded == events.Progressed(1, b"x", 3, (), (), False, None)
