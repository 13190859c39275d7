"""A call stays the same call when a field's ``default_factory`` starts to give another value, as at midnight."""

import asyncio
import dataclasses
import uuid
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal

import msgspec
import pydantic
import pytest

from actorkit import (
    Event,
    IdempotencyKeyReused,
    PersistentActor,
    Rejected,
    Run,
    State,
    applies,
    command,
    step,
    step_key,
    workflow,
)
from actorkit._base.serialization.signatures import Signature
from actorkit._base.serialization.values import EXACT
from tests.workflow.kit import Approval, effects, no_effects, reaches, restarted  # noqa: F401

pytestmark = pytest.mark.thorough

MONDAY, TUESDAY, WEDNESDAY = (date(2026, 1, 5) + timedelta(days) for days in range(3))
calendar = [MONDAY]


def today():
    return calendar[0]


@pytest.fixture(autouse=True)
def it_is_monday():
    calendar[0] = MONDAY


def midnight():
    calendar[0] += timedelta(1)


@dataclasses.dataclass
class DatedOrder:
    item: str
    day: date = dataclasses.field(default_factory=today)


class DatedStruct(msgspec.Struct):
    item: str
    day: date = msgspec.field(default_factory=today)


@dataclasses.dataclass
class DatedInvoice:
    order: DatedOrder = dataclasses.field(default_factory=lambda: DatedOrder("tea"))
    due: date = dataclasses.field(default_factory=lambda: today() + timedelta(30))
    id: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)
    fee: Decimal = dataclasses.field(default_factory=Decimal)


class DatedModel(pydantic.BaseModel):
    order: DatedOrder


class DatedPlaced(Event):
    pass


class DatedCount(State):
    count: int = 0

    @applies(DatedPlaced)
    def placed(self, event: DatedPlaced) -> None:
        self.count += 1


class DatedDesk(PersistentActor[DatedCount, DatedPlaced]):
    @command
    def place(self, order: DatedOrder) -> int:
        self.emit(DatedPlaced())
        return self.state.count

    @command
    def place_struct(self, order: DatedStruct) -> int:
        self.emit(DatedPlaced())
        return self.state.count


def signature_of(declared):
    def place(order: declared) -> None: ...

    return Signature("test", place, {}, bound=False)


@pytest.mark.parametrize("day", [MONDAY, TUESDAY, WEDNESDAY])
@pytest.mark.parametrize(("name", "cls"), [("place", DatedOrder), ("place_struct", DatedStruct)])
async def test_a_retry_after_midnight_gets_the_first_reply(actor_system, name, cls, day):
    system = await actor_system(DatedDesk)
    place = getattr(system.get(DatedDesk, "d"), name).options(idempotency_key="k")
    assert await place(cls("tea", day)) == 1
    for _ in range(3):
        midnight()
        assert await place(cls("tea", day)) == 1
        with pytest.raises(IdempotencyKeyReused):
            await place(cls("coffee", day))


@pytest.mark.parametrize("how", ["command", "transaction"])
@pytest.mark.parametrize("other", [date(2020, 1, 1), TUESDAY])
async def test_a_key_is_refused_for_another_date_than_the_default(actor_system, how, other):
    system = await actor_system(DatedDesk)

    def place(order):
        desk = system.get(DatedDesk, "d")
        if how == "command":
            return desk.place.options(idempotency_key="k")(order)
        return system.atomically(desk.place(order), system.get(DatedDesk, "e").place(order), idempotency_key="k")

    first = await place(DatedOrder("tea"))
    for _ in range(2):
        with pytest.raises(IdempotencyKeyReused):
            await place(DatedOrder("tea", other))
        assert await place(DatedOrder("tea", MONDAY)) == first
        midnight()


def test_the_digest_of_a_key_outlasts_any_default_and_is_among_the_guesses_of_0_3_0():
    @dataclasses.dataclass
    class Note:
        day: str = dataclasses.field(default_factory=lambda: today().isoformat())

    for args, declared in (([Note()], list[Note]), (DatedInvoice(), DatedInvoice)):
        signature = signature_of(declared)
        stored = signature.digest((args,), EXACT)
        for _ in range(2):
            assert signature.is_digest_of(stored, (args,))
            assert stored in [signature.digest((args,)), *signature.earlier_digests((args,))]
            midnight()


@pytest.mark.parametrize(
    ("declared", "make"),
    [
        (list[DatedOrder], lambda: [DatedOrder("a"), DatedOrder("b", TUESDAY), DatedOrder("c", date(2020, 1, 1))]),
        (dict[str, DatedStruct | None], lambda: {"a": DatedStruct("a"), "b": None}),
        (tuple[DatedOrder, DatedStruct], lambda: (DatedOrder("a"), DatedStruct("a", WEDNESDAY))),
        (DatedInvoice, DatedInvoice),
        (DatedModel, lambda: DatedModel(order=DatedOrder("a"))),
    ],
)
def test_a_digest_of_any_day_is_accepted_on_all_later_days(declared, make):
    signature, args, stored = signature_of(declared), (make(),), set()
    for _ in range(35):
        stored.add(signature.digest(args))
        assert all(signature.is_digest_of(each, args) for each in stored)
        midnight()
    assert len(stored) > 1


def test_other_values_are_still_other_calls():
    signature, invoice = signature_of(DatedInvoice), DatedInvoice()
    stored = signature.digest((invoice,))
    midnight()
    for change in ({"id": uuid.uuid4()}, {"fee": Decimal(5)}, {"fee": Decimal(-5)}, {"due": date(2027, 1, 1)}):
        assert not signature.is_digest_of(stored, (dataclasses.replace(invoice, **change),))
    signature = signature_of(DatedOrder)
    stored = signature.digest((DatedOrder("tea", date(2020, 1, 1)),))
    assert not signature.is_digest_of(stored, (DatedOrder("tea", date(2020, 1, 2)),))
    assert not signature.is_digest_of(stored, (DatedOrder("tea"),))


def test_the_search_for_an_earlier_digest_is_bounded():
    orders = [DatedOrder("tea", MONDAY - timedelta(days)) for days in range(500)]
    assert len(list(signature_of(list[DatedOrder]).earlier_digests((orders,)))) == 32


def test_datetimes_with_and_without_a_time_zone_can_be_mixed():
    @dataclasses.dataclass
    class Shift:
        begin: datetime = dataclasses.field(default_factory=lambda: datetime.combine(today(), time(), UTC))

    signature, args = signature_of(list[Shift]), ([Shift(), Shift(datetime.combine(MONDAY, time()))],)
    stored = signature.digest(args)
    midnight()
    assert signature.is_digest_of(stored, args)


def test_the_digests_of_steps_and_messages_are_those_of_release_0_1_1():
    """A node of that release may have to compare them."""
    signature = signature_of(DatedOrder)
    assert signature.digest((DatedOrder("tea"),)).hex() == "bb4fd739af8ce6672d587af22a96f01a"
    assert signature.digest((DatedOrder("tea", TUESDAY),)).hex() == "8853aa64929fe936c34f4a3178a6aa04"


def test_a_message_with_a_new_parameter_at_its_default_is_read_after_midnight():
    def place(order: DatedOrder, note: str = "") -> None: ...

    newer, older = Signature("test", place, {}, bound=False), signature_of(DatedOrder)
    plain, noted = ((newer.encode(args), newer.digest(args)) for args in [(DatedOrder("tea"), n) for n in ("", "x")])
    midnight()
    assert older.decode_sent(*plain) == (DatedOrder("tea", MONDAY),)
    with pytest.raises(TypeError):
        older.decode_sent(*noted)


@step
async def dated_pack(order: DatedOrder) -> None:
    effects.append(order.item)


@workflow
async def dated_child(run: Run, order: DatedOrder) -> None:
    await dated_pack(order)


@workflow
async def dated_parent(run: Run, order: DatedOrder, how: str) -> str:
    async def pack():
        effects.append(order.item)

    if how == "step":
        await dated_pack(order)
    elif how == "command":
        assert await run.get(DatedDesk, "d").place(order) == 1
        await run.step("pack", pack)
    elif how == "wait":
        await run.wait(Approval, about=order)
        await run.step("pack", pack)
    elif how == "child":
        await run.get(dated_child, "c")(order)
    else:
        await run.step("pack", pack, about=order)
    await run.wait(Approval)
    return "done"


@pytest.mark.parametrize("day", [MONDAY, TUESDAY])
@pytest.mark.parametrize("how", ["step", "command", "child", "closure", "wait"])
async def test_a_run_replays_after_midnight(actor_system, how, day):
    types = DatedDesk, dated_parent.runs, dated_child.runs
    system = await actor_system(*types)
    await system.get(dated_parent, "p").start(DatedOrder("tea", day), how)
    if how == "wait":
        await system.get(dated_parent, "p").signal(Approval(), about=DatedOrder("tea", day))
    await asyncio.sleep(60)  # Virtual time: the run gets as far as it can, and the test does not wait.
    midnight()
    system = await restarted(actor_system, system, *types)
    run = system.get(dated_parent, "p")
    await run.signal(Approval())
    await reaches(run, "done")
    assert effects == ["tea"]


@step
async def dated_quote(order: DatedOrder) -> str:
    effects.append(step_key())
    return "1" if len(effects) > 1 else "not a number"


@workflow
async def dated_quoting(run: Run, order: DatedOrder) -> int:
    return int(await dated_quote(order))


async def test_a_step_keeps_its_key_when_it_is_rewound_after_midnight(actor_system):
    run = (await actor_system(dated_quoting.runs)).get(dated_quoting, "q")
    await run.start(DatedOrder("tea"))
    await reaches(run, "held")
    midnight()
    await run.rewind("dated_quote")
    assert await run.result() == 1
    assert effects == [effects[0]] * 2


async def test_a_run_is_started_or_replaced_once_across_midnight(actor_system):
    system, order = await actor_system(dated_child.runs), DatedOrder("tea")
    started, replaced = system.get(dated_child, "started"), system.get(dated_child, "replaced")
    for _ in range(2):
        await started(order)
        await replaced.replace.options(idempotency_key="k")(order)
        await replaced.result()
        midnight()
    assert effects == ["tea", "tea"]
    for other in (DatedOrder("coffee", MONDAY), DatedOrder("tea", date(2020, 1, 1)), DatedOrder("tea")):
        with pytest.raises(Rejected, match="other arguments"):
            await started(other)
    with pytest.raises(IdempotencyKeyReused):
        await replaced.replace.options(idempotency_key="k")(DatedOrder("coffee", MONDAY))
