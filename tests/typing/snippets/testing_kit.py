"""What editors and type checkers know of tests that are written with the kit. Only the marked lines may be reported."""

# pyright: strict

from datetime import timedelta
from typing import assert_type

from actorkit import Event
from actorkit.testing import Given, Then, given, to
from tests.typing.snippets.pool import Pool, PoolState, Released, Reserved


class Undeclared(Event):
    text: str


def sentences() -> None:
    new = given(Pool)
    assert_type(new, Given[Pool, PoolState, Reserved | Released])
    outcome = given(Pool, Reserved("r", 3), id="p").at(5).with_ids("r1").when(lambda pool: pool.reserve(3))
    assert_type(outcome, Then[Pool, PoolState, Reserved | Released, str])
    outcome.emits(Reserved, Released("r")).replies("r1").replies(lambda reply: reply.startswith("r"))
    outcome.state(lambda state: state.free == 4).state_equals(PoolState()).rejects("sold out", left=1)
    assert_type(outcome.and_when(lambda pool: pool.free()).reply, int)
    assert_type(outcome.and_when(lambda pool: pool.held()).reply, dict[str, int])
    assert_type(outcome.state_after.free, int)
    for event in outcome.events:
        assert_type(event, Reserved | Released)
    outcome.publishes(Pool.availability, 7).publishes(Pool.availability, lambda free: free == 7)
    outcome.sends(to(Pool, "other").release("r")).sends_nothing().forgets("expire r")
    outcome.reminds("expire r", lambda pool: pool.release("r"), after=timedelta(minutes=15)).and_when_due("expire r")


def wrong_sentences() -> None:
    outcome = given(Pool).when(lambda pool: pool.reserve(3))
    given(Reserved)  # error
    given(Pool, "text")  # error
    given(Pool).when(lambda pool: pool.reserve("three"))  # error
    given(Pool).when(lambda pool: pool.unheard_of())  # error
    given(Pool).when(lambda pool: pool.state)  # error
    outcome.and_when(lambda pool: pool.reserve(unit=3))  # error
    outcome.emits(Undeclared)  # error
    outcome.emits(Undeclared("x"))  # error
    outcome.replies(3)  # error
    outcome.state(lambda state: state.unheard_of == 3)  # error
    outcome.state_equals(Reserved("r", 3))  # error
    outcome.rejects(Reserved)  # error
    outcome.sends(to(Pool, "other").release(3))  # error
    outcome.sends(to(Pool, "other"))  # error
    outcome.reminds("expire r", lambda pool: pool.release(3))  # error
    outcome.reminds("expire r", after=900)  # error
