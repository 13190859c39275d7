"""Declared checks meet messages, reminders and rows of the inbox."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Annotated

import pytest
from pydantic import AfterValidator, PositiveInt, StrictInt, create_model

from actorkit import ActorSystem, Event, PersistentActor, Run, State, applies, command, field, query, workflow
from actorkit._base.serialization.checks import already_checked
from actorkit._base.serialization.signatures import Signature
from actorkit.errors import HandlerFailed
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.messages import posted_call
from tests.support.waiting import until


class Tipped(Event):
    cents: PositiveInt


class Tips(State):
    cents: list[int] = field(default_factory=list)

    @applies(Tipped)
    def tipped(self, event: Tipped) -> None:
        self.cents.append(event.cents)


class TipJar(PersistentActor[Tips, Tipped]):
    @command
    def tip(self, cents: PositiveInt, fee: PositiveInt = 0) -> None:
        self.emit(Tipped(cents - fee))

    @command
    def pass_on(self, cents: PositiveInt) -> None:
        self.send(self.get(TipJar, "bob").tip(cents))

    @command
    def halve(self, cents: PositiveInt, fee: PositiveInt = 0) -> None:
        self.emit(Tipped(cents), Tipped(cents // 2 - fee))

    @command
    def remind_as_before_the_check(self) -> None:
        with already_checked():
            self.remind("tip", self.get(TipJar, "ann").pass_on(-5), after=timedelta(0))

    @command
    def send_two(self) -> None:
        self.send(self.get(TipJar, "bob").halve(1))
        self.send(self.get(TipJar, "bob").tip(7))

    @command
    def tip_less_fee(self, cents: Annotated[PositiveInt, AfterValidator(lambda cents: cents - 5)]) -> None:
        self.emit(Tipped(cents))

    @command
    def send_with_fees(self) -> None:
        bob = self.get(TipJar, "bob")
        self.send(bob.tip_less_fee(2))
        with already_checked():
            self.send(bob.tip_less_fee(-1))

    @query
    def tips(self) -> list[int]:
        return self.state.cents


async def test_a_message_that_is_older_than_its_check_takes_effect():
    async with ActorSystem("memory://", shards=1) as system:
        bob = system.get(TipJar, "bob")
        await system.get(TipJar, "ann").remind_as_before_the_check()
        await until(bob.tips)
        assert await bob.tips() == [-5]
        with pytest.raises(HandlerFailed):
            await bob.tip(1, fee=2)


async def test_a_message_whose_event_breaks_a_check_does_not_block_its_channel():
    async with ActorSystem("memory://", shards=1) as system:
        bob = system.get(TipJar, "bob")
        await system.get(TipJar, "ann").send_two()
        await until(bob.tips)
        assert await bob.tips() == [7]


async def test_a_validator_that_rejects_its_own_result_does_not_make_a_message_old():
    async with ActorSystem("memory://", shards=1) as system:
        bob = system.get(TipJar, "bob")
        await system.get(TipJar, "ann").send_with_fees()
        await until(bob.tips)
        assert await bob.tips() == [-1]


@dataclass
class Counted:
    count: StrictInt


@workflow(name="checked.count")
async def count(run: Run) -> int:
    return (await run.wait(Counted)).count


def posted(declared, value):
    def take(value: declared, other: int) -> None: ...

    return Signature("Test", take, {}, bound=False).from_json(json.dumps({"value": value, "other": "5"}))[0]


def test_the_inbox_applies_strict():
    assert posted(StrictInt, 5) == 5
    for declared, value in ((StrictInt, "5"), (list[Counted] | None, [{"count": "5"}])):
        with pytest.raises(TypeError, match="valid integer"):
            posted(declared, value)
    with pytest.raises(TypeError, match=r"count: .* valid integer"):
        posted_call(entity_type_of(count.runs), "signal", '{"name": "Counted", "value": {"count": "5"}}')


@pytest.mark.parametrize("digits", ["2030", "20300101", "203001011200", "20300101120000"])
def test_the_inbox_takes_no_compact_date_for_unix_time(digits):
    model = create_model("Booking", at=(datetime, ...))
    for declared, value in ((datetime, digits), (dict[datetime, int], {digits: 1}), (model, {"at": digits})):
        with pytest.raises(TypeError):
            posted(declared, value)
    at = datetime(2030, 1, 1, tzinfo=UTC)
    assert posted(tuple[str, datetime, datetime], [digits, 1893456000, "1893456000"]) == (digits, at, at)
