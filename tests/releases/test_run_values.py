"""A run reads the values that another release has stored as they were meant, or is held."""

import asyncio
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from actorkit import Cron, Event, Run, upcasts, workflow
from actorkit.persistence.calls import NOWHERE
from actorkit.schedules.cron import with_tick
from actorkit.testing import Release

pytestmark = pytest.mark.thorough

SOURCE = """
from dataclasses import dataclass
from actorkit import *

class Paid(Event):
    amount: int

@dataclass
class Offer(Request[None]):
    paid: Paid

@dataclass
class Note:
    text: str = ""

@step
async def book(paid: Paid) -> int:
    return paid.amount

@workflow
async def collect(run: Run, first: Paid) -> list[int]:
    async def fetch() -> Paid:
        return Paid(4)

    second = await run.wait(Paid)
    await run.wait(Note)
    fourth = await run.step("fetch", fetch, returns=Paid)
    async with run.receive(Offer) as offer:
        third = offer.value.paid
    await run.wait(str)
    return [each.amount for each in (first, second, third, fourth)]
"""
IN_CENTS = SOURCE.replace("(Event)", "(Event, version=2)")
IN_CENTS += 'upcasts(Paid, version=1)(lambda old: {"amount": old["amount"] * 100})'


@pytest.fixture
def releases(tmp_path, source):
    for name, text in ("old", SOURCE), ("new", source):
        (tmp_path / name).mkdir()
        (tmp_path / name / "collecting.py").write_text(text)
    return [Release("collecting", at=tmp_path / name) for name in ("old", "new")]


async def deployed_during_a_run(simulated_cluster, old, new):
    async def begin(system):
        run = system.get(old.collect, "a")
        await run.start(old.Paid(1))
        await run.signal(old.Paid(2))
        await run.signal(old.Note("urgent"))
        await run.ask(old.Offer(old.Paid(3)))
        await system.get(old.book.delayed(timedelta(seconds=30)), "a").start(old.Paid(5))

    cluster = await simulated_cluster(old, shards=2)
    await cluster.on(old, begin)
    await cluster.deploy(new)
    await cluster.on(new, lambda system: system.get(new.collect, "a").signal("go"))
    return cluster


@pytest.mark.parametrize("source", [IN_CENTS], ids=["cents"])
async def test_events_in_a_run_pass_through_their_upcasters(simulated_cluster, releases):
    old, new = releases
    cluster = await deployed_during_a_run(simulated_cluster, old, new)
    async with asyncio.timeout(100):
        assert await cluster.on(new, lambda system: system.get(new.collect, "a").result()) == [100, 200, 300, 400]
        assert await cluster.on(new, lambda system: system.get(new.book.job, "a").result()) == 500


@pytest.mark.parametrize("source", [SOURCE.replace("text:", "body:")], ids=["renamed"])
async def test_a_run_whose_signal_has_a_renamed_field_is_held(simulated_cluster, releases):
    old, new = releases
    cluster = await deployed_during_a_run(simulated_cluster, old, new)
    cluster.allow_errors("workflow.held.*Note.body")
    async with asyncio.timeout(60):
        while (await cluster.on(new, lambda system: system.get(new.collect, "a").status())).phase != "held":
            await asyncio.sleep(0.1)


class Tipped(Event):
    amount: int


@workflow
async def tipping(run: Run, tipped: Tipped) -> None: ...


def test_an_event_in_a_schedule_passes_through_its_upcaster():
    class InCents(Event, name="Tipped", version=2):
        amount: int

    upcasts(InCents, version=1)(lambda old: {"amount": old["amount"] * 100})

    @workflow
    async def tips_before(run: Run, tick: datetime, tipped: Tipped) -> None: ...

    @workflow
    async def tips_after(run: Run, tick: datetime, tipped: InCents) -> None: ...

    plan = Cron("0 3 * * *", "UTC").runs(tips_before, Tipped(1))
    assert plan.arguments.count(b"tipped") == 1
    # Release 0.9.0 has stored the argument a second time, without its version.
    repeated = b"\x82" + plan.arguments[1:] + msgspec.msgpack.encode({"tipped": Tipped(1)})[1:]
    tick = datetime(2026, 1, 1, tzinfo=UTC)
    for stored in (plan.arguments, repeated):
        assert tips_after.signature.decode_sent(with_tick(tips_after, stored, tick), b"") == (tick, InCents(100))


def test_a_start_and_a_signal_have_the_digests_of_release_0_4_0():
    run = tipping.reference(NOWHERE, "a")
    start = run.start(Tipped(1))
    beginning = msgspec.structs.replace(start.args[0], arguments=msgspec.msgpack.encode({"tipped": Tipped(1)}))
    signal = ("Tipped", msgspec.msgpack.encode(Tipped(1)), b"")
    for call, earlier in (start, (beginning,)), (run.signal(Tipped(1)), signal):
        call.close()
        assert call.args != earlier
        assert call.handler.signature.digest(call.args) == call.handler.signature.digest(earlier)
