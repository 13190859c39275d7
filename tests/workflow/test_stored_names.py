"""The names under which runs are stored and sent stay, whatever the Python names are. Calls to runs are typed."""

import pytest

from actorkit.ids import PersistenceId
from actorkit.persistence.calls import NOWHERE
from actorkit.persistence.declaration import entity_type_of
from actorkit.workflow import events
from actorkit.workflow.calls import run_call
from actorkit.workflow.entity import RunEntity
from actorkit.workflow.messages import HistorySummary, RunProgress
from actorkit.workflow.parts import ChannelParts, Cut
from actorkit.workflow.state import RunState

RUNS = entity_type_of(RunEntity)


def test_events_and_handlers_keep_their_stored_names():
    assert {event.event_name for event in RUNS.events} == {
        *("Began", "Told", "Rewound", "Committed", "Superseded", "Signalled", "Heard", "Waits", "Published"),
        *("Held", "NotUndone", "Ended"),
    }
    assert set(RUNS.by_stored_name) == {
        *("start", "replace", "signal", "cancel", "terminate", "rewind", "go_on", "watch", "observe", "grant"),
        *("revoke", "expirable", "expire", "status", "ending", "situation", "advance"),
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
