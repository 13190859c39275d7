"""The counts show added work exactly."""

import pytest

from tests.costs.counting import measure
from tests.costs.scenarios import Scenario, plain_command

pytestmark = pytest.mark.thorough


def extra():
    return [each for each in range(3)]  # noqa: C416 - a comprehension is no call on any Python


def test_an_added_call_commit_and_read_are_each_counted_once():
    async def wasteful(system, number):
        await plain_command(system, 2 * number)
        await plain_command(system, 2 * number + 1)
        await system.store.read_stream("budgeted-tally/one", after=0, limit=1)
        extra()

    plain, more = measure(Scenario(plain_command, 2, 4)), measure(Scenario(wasteful, 2, 4))
    assert (plain["commits"], plain["reads"]) == ({"append": 1}, {})
    assert (more["commits"], more["reads"]) == ({"append": 2}, {"read_stream": 1})
    assert {name: count for name, count in more["calls"].items() if ".extra" in name} == {f"{__name__}.extra": 1}
    assert [each["calls"]["tests.costs.scenarios.Tally.add"] for each in (plain, more)] == [1, 2]


def test_an_added_line_is_counted_although_it_calls_nothing():
    async def longer(system, number):
        await plain_command(system, number)
        number += 1
        assert number

    async def shorter(system, number):
        await plain_command(system, number)

    less, more = (sum(measure(Scenario(each, 2, 4))["lines"].values()) for each in (shorter, longer))
    assert more - less == 2
