"""Data in an attribute of an entity is not stored, so a handler that changes one fails. A cache is allowed."""

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property
from typing import ClassVar
from unittest.mock import Mock
from uuid import uuid4

import pytest

from actorkit import Event, HandlerFailed, PersistentActor, State, StateActor, applies, command
from actorkit.errors import DeclarationError
from actorkit.persistence.checks import direct_changes
from actorkit.testing import given
from tests.support.watching import no_time_to_watch


class Noted(Event):
    pass


class Show(State):
    seats: int = 2

    @applies(Noted)
    def noted(self, event: Noted) -> None:
        pass


class Plain(State):
    seats: int = 2


def counts_from_init():
    class Mixin:
        def __init__(self):
            self.sold = 0

        def sell(self):
            self.sold += 1

    return Mixin


def counts_from_the_class():
    class Mixin:
        sold = 0

        def sell(self):
            self.sold += 1

    return Mixin


def changes_a_dict():
    class Mixin:
        def __init__(self):
            self.sold = {"opera": 0}

        def sell(self):
            self.sold["opera"] += 1

    return Mixin


def fills_a_list_of_the_class():
    class Mixin:
        sold = []  # noqa: RUF012

        def sell(self):
            self.sold.append(1)

    return Mixin


def changes_a_dataclass():
    @dataclass(slots=True)
    class Sales:
        count: int = 0

    class Mixin:
        def __init__(self):
            self.sold = {"opera": Sales()}

        def sell(self):
            self.sold["opera"].count += 1

    return Mixin


def counts_in_the_class():
    class Mixin:
        sold = 0

        def sell(self):
            type(self).sold += 1

    return Mixin


def hides_the_error():
    class Mixin:
        def sell(self):
            with suppress(Exception):
                self.sold = 1

    return Mixin


def deletes_a_token():
    class Mixin:
        def __init__(self):
            self.sold = "token"

        def sell(self):
            del self.sold

    return Mixin


@dataclass
class Pricing:
    rate: int = 2
    _memo: dict = field(default_factory=dict)


class Untouchable:
    """Like a lazy proxy or an array, which a check must not evaluate or compare."""

    @property
    def __class__(self):
        pytest.fail("evaluated")

    def __eq__(self, other):
        pytest.fail("compared")

    __hash__ = None


def is_correct():
    class Mixin:
        shared: ClassVar[list] = []
        hooks: "pytest.OnlyForTypeCheckers" = []  # noqa: RUF012

        def __init__(self):
            self.limits = [1, 2]
            self.instance = uuid4()
            self.helpers = [Untouchable(), Decimal("sNaN"), float("nan")]
            self.helpers.append(self.helpers)
            self.lazy = Untouchable()
            self._prices = {}
            self.pricing = Pricing()
            self.quotas = defaultdict(int)

        @cached_property
        def table(self):
            return [1]

        def sell(self):
            self.shared.append(1)
            self.pricing._memo[len(self.pricing._memo)] = self.quotas[len(self.quotas)]
            self.limits = self.limits
            self._prices[len(self._prices)] = self.table

    return Mixin


@pytest.fixture(params=[PersistentActor[Show, Noted], StateActor[Plain]], ids=["events", "state"])
def entity_with(request):
    def declare(make_mixin):
        class Tickets(make_mixin(), request.param, name=f"tickets.{request.node.name}"):
            @command
            def buy(self, sells: bool = True) -> bool:
                if sells:
                    self.sell()
                return True

        return Tickets

    return declare


MISTAKES = [
    *(counts_from_init, counts_from_the_class, changes_a_dict, fills_a_list_of_the_class, changes_a_dataclass),
    *(counts_in_the_class, hides_the_error, deletes_a_token),
]


@pytest.mark.verifies("P7")
@pytest.mark.parametrize("mistake", MISTAKES)
async def test_each_call_that_changes_an_attribute_fails_on_a_busy_node(actor_system, entity_with, mistake):
    cls = entity_with(mistake)
    tickets = (await actor_system(cls)).get(cls, "a")
    with no_time_to_watch():
        for _ in range(12):
            assert await tickets.buy(False)
        for _ in range(2):
            with pytest.raises(HandlerFailed, match=r"self\.sold.*self\.state.*self\._sold"):
                await tickets.buy()


@pytest.mark.parametrize("mistake", MISTAKES)
def test_given_fails_too(entity_with, mistake):
    given(entity_with(mistake)).when(lambda tickets: tickets.buy()).fails(DeclarationError, "self.sold")


async def test_constants_and_marked_caches_are_allowed(actor_system, entity_with):
    cls = entity_with(is_correct)
    system = await actor_system(cls)
    for id in "aabb":
        assert await system.get(cls, id).buy()
    given(cls).when(lambda tickets: tickets.buy()).replies(True)


def reads_a_table():
    class Mixin:
        prices = {"opera": 2}  # noqa: RUF012

        def sell(self):
            sort([self.prices["opera"]])

    def sort(rows):
        rows.sort()

    return Mixin


async def test_a_busy_node_stops_watching_a_table_that_is_only_read(actor_system, entity_with, monkeypatch):
    watch = Mock(wraps=direct_changes.AttributeWatch)
    monkeypatch.setattr(direct_changes, "AttributeWatch", watch)
    cls = entity_with(reads_a_table)
    tickets = (await actor_system(cls)).get(cls, "a")
    with no_time_to_watch():
        for _ in range(20):
            assert await tickets.buy()
    assert watch.call_count == 1


async def test_a_failed_call_leaves_no_change_in_the_instance(actor_system):
    class Tickets(PersistentActor[Show, Noted], name="tickets.listed"):
        def __init__(self):
            self.sold = []

        @command
        def buy(self, is_listed: bool) -> int:
            if is_listed:
                self.sold.append(1)
            return len(self.sold)

    tickets = (await actor_system(Tickets)).get(Tickets, "a")
    with pytest.raises(HandlerFailed):
        await tickets.buy(True)
    assert await tickets.buy(False) == 0
