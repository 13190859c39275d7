"""Names that actorkit reads from frames."""

import pytest

from actorkit import Limit, Rule, step
from actorkit.errors import DeclarationError
from actorkit.workflow.function.compensations import Compensation


@step(name="give back")
async def refund(cents: int) -> None: ...


def test_a_compensation_that_has_not_begun_has_the_name_of_its_step_function():
    compensation = Compensation(refund(5))
    assert compensation.name == "refund"
    compensation.drop()


def test_a_limit_knows_the_module_that_declares_it():
    Limit("declared-in-a-frame", total=Rule(at_once=1))
    with pytest.raises(DeclarationError, match=__name__):
        exec(
            'Limit("declared-in-a-frame", total=Rule(at_once=2))',
            {"__name__": "other", "Limit": Limit, "Rule": Rule},
        )
