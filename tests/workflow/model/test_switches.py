"""With one fix removed from the engine, the comparison with the model finds the fault."""

import pytest

from tests.workflow.model.comparison import differences, model_of, race_differences
from tests.workflow.model.switches import RACE_SWITCHES, SWITCHES

pytestmark = [pytest.mark.thorough, pytest.mark.mutation]


@pytest.mark.verifies("P15")
@pytest.mark.parametrize("switch", SWITCHES, ids=lambda switch: switch.fault.replace(" ", "-"))
def test_the_model_finds_the_fault(switch):
    model = model_of(switch.scenario)
    assert differences(switch.scenario, model) == []
    with switch.removed():
        assert differences(switch.scenario, model) != []


@pytest.mark.parametrize("switch", RACE_SWITCHES, ids=lambda switch: switch.fault.replace(" ", "-"))
def test_the_model_finds_the_fault_in_a_race(switch):
    assert race_differences(switch.scenario) == []
    with switch.removed():
        assert race_differences(switch.scenario)
