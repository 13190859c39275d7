"""Calls to sharded actors on one node: their order, their errors and their context."""

import asyncio
import contextvars

import pytest
from structlog.testing import capture_logs

import actorkit
from actorkit import ActorSystem, OutcomeUnknown, Overloaded, SystemSettings, Unavailable
from actorkit.errors import ActorFailed
from actorkit.sharded.settings import ShardedSettings
from tests.persistence.kit import LoopClock, outcome
from tests.sharded.actors import Busy, Probe, Shelf, details, forever, hooks, life


async def test_the_first_call_starts_one_instance_for_each_id(system):
    one = system.get(Probe, "one")
    assert life("one") == []
    assert await one.add(7) == 1
    assert await one.add_slowly(8) == 2
    assert await system.get(Probe, "two").add(9) == 1
    assert await one.read() == [7, 8]
    assert life("one") == ["started", "add", "add"]


async def test_calls_run_one_at_a_time_and_in_order(system):
    probe = system.get(Probe, "p")
    answers = []
    for item in range(200):
        if item % 3:
            answers.append(probe.add.begin(item))
        else:
            answers.append(probe.add_slowly.begin(item, seconds=0.01))
    assert await asyncio.gather(*answers) == list(range(1, 201))
    assert await probe.read() == list(range(200))


async def test_a_local_caller_shares_no_value_with_the_actor(system):
    probe = system.get(Probe, "p")
    given = [1]
    await probe.adopt(given)
    given.append(2)
    (await probe.read()).append(3)
    await probe.add(4)
    assert given == [1, 2]
    assert await probe.read() == [1, 4]


async def test_a_wrong_argument_fails_at_the_caller(system):
    with pytest.raises(TypeError, match="item"):
        await system.get(Probe, "p").add("seven")
    assert life("p") == []


async def test_a_rejection_reaches_the_caller_and_keeps_the_instance(system):
    def reject(actor):
        raise Busy("Later.", items=actor.items)

    hooks["reject"] = reject
    probe = system.get(Probe, "p")
    await probe.add(1)
    with pytest.raises(Busy) as raised:
        await probe.do("reject")
    raised.value.details["items"].append(2)
    assert await probe.read() == [1]


async def unavailable_inside(actor):
    await actor.system.get(Probe, "stuck").add.options(deadline_s=0.5)(1)


def unsendable_rejection(_):
    raise Busy("Later.", lock=asyncio.Lock())


async def cancelled_inside(_):
    raise asyncio.CancelledError


@pytest.mark.parametrize(
    ("hook", "named"),
    [
        (lambda _: 1 / 0, "ZeroDivisionError"),
        (lambda _: 1.5, "reply"),
        (unavailable_inside, "Probe/stuck"),
        (unsendable_rejection, "rejection"),
        (cancelled_inside, "CancelledError"),
    ],
)
async def test_a_handler_that_fails_never_claims_that_it_did_not_run(system, hook, named):
    hooks.update(fail=hook, stick=lambda _: asyncio.sleep(2))
    stuck = system.get(Probe, "stuck").do.begin("stick")
    with pytest.raises(ActorFailed, match=named) as raised:
        await system.get(Probe, "p").do("fail")
    assert not isinstance(raised.value, Unavailable)
    assert not raised.value.retryable
    await stuck


async def test_a_call_is_not_started_after_its_deadline(system):
    probe = system.get(Probe, "p")
    running = probe.add_slowly.options(deadline_s=0.5).begin(1, seconds=1.01)
    early = probe.add.options(deadline_s=0.5).begin(2)
    # This deadline passes just before the call's turn, and before the periodic sweep finds it.
    barely = probe.add.options(deadline_s=1.0).begin(3)
    assert await probe.add(4) == 2
    assert type(await outcome(running)) is OutcomeUnknown
    assert "add_slowly" in (await outcome(early)).why
    assert type(await outcome(early)) is Unavailable
    assert type(await outcome(barely)) is Unavailable
    assert details("add") == [1, 4]


async def test_a_cancelled_caller_does_not_cancel_its_call(system):
    probe = system.get(Probe, "p")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(probe.add_slowly(1), 0.5)
    assert await probe.read() == [1]


async def test_a_full_mailbox_refuses_calls_until_some_expire():
    settings = SystemSettings(sharded=ShardedSettings(mailbox_max=3))
    async with ActorSystem(settings=settings, clock=LoopClock()) as system:
        probe = system.get(Probe, "p")
        await probe.read()
        running = probe.add_slowly.begin(0, seconds=3)
        await asyncio.sleep(0.1)
        waiting = [probe.add.options(deadline_s=1).begin(item) for item in (1, 2, 3)]
        with pytest.raises(Overloaded, match="mailbox_max"):
            await probe.add(4)
        assert system.sharded.counts()["Probe"].waiting == 3
        await asyncio.gather(*waiting, return_exceptions=True)
        assert await probe.add(5) == 2
        await running
        assert details("add") == [0, 5]


async def test_each_call_has_its_callers_context_and_no_other_variables(system):
    variable = contextvars.ContextVar("variable", default="unset")

    def swap(_):
        before = variable.get()
        variable.set("by a handler")
        return f"{actorkit.current_context().get('user')} {before}"

    found = []
    hooks.update(swap=swap, started=lambda _: found.append(dict(actorkit.current_context())))
    hooks["nested"] = lambda actor: actor.system.get(Probe, "q").do("swap")
    variable.set("by the caller")
    probe = system.get(Probe, "p")
    with actorkit.context(user="ann"):
        first = probe.do.begin("swap")
        nested = probe.do.begin("nested")
    assert await probe.do("swap") == "None unset"
    assert await first == "ann unset"
    assert await nested == "ann unset"
    assert found == [{}, {}]


async def test_slow_actors_do_not_make_the_node_refuse_calls_to_entities(system):
    async def call_slowly(id):
        for item in range(5):
            await system.get(Probe, id).add_slowly(item, seconds=4)

    slow = asyncio.gather(*(call_slowly(f"p{number}") for number in range(200)))
    loop = asyncio.get_running_loop()
    with capture_logs() as logs:
        while not slow.done():
            began_s = loop.time()
            await asyncio.gather(*(system.get(Shelf, f"s{number}").save([1]) for number in range(20)))
            assert loop.time() - began_s < 0.1
            await asyncio.sleep(0.5)
    await slow
    assert logs == []


async def test_a_long_chain_of_plain_handlers_does_not_exhaust_the_stack(system):
    class Link(actorkit.ShardedActor):
        @actorkit.command
        def pass_on(self, left: int) -> None:
            if left:
                self.system.get(Link, str(left - 1)).pass_on.begin(left - 1)
            elif self.entity_id == "0":
                ends.put_nowait(None)

    ends = asyncio.Queue()
    await asyncio.gather(*(system.get(Link, str(number)).pass_on(0) for number in range(1, 501)))
    await system.get(Link, "500").pass_on(500)
    await asyncio.wait_for(ends.get(), 5)
    assert system.sharded.counts()["Link"].failures == 0


# ------------------------------------------------------------------------------------------------------------- cycles


@pytest.mark.parametrize("ids", [["a"], ["b", "a"], ["b", "c", "a"]])
async def test_a_cycle_fails_soon_with_an_error_that_names_it(system, ids):
    began_s = system.loop.time()
    with pytest.raises(ActorFailed) as raised:
        await system.get(Probe, "a").relay(ids)
    assert " -> ".join(f"Probe/{id}" for id in ["a", *ids]) in str(raised.value)
    assert system.loop.time() - began_s < 1


@pytest.mark.parametrize("ids", ["ab", "abc"])
async def test_independent_calls_that_wait_for_each_other_are_a_cycle_too(system, ids):
    pairs = zip(ids, ids[1:] + ids[0], strict=True)
    ends = await asyncio.gather(*(outcome(system.get(Probe, one).relay([other], 0.5)) for one, other in pairs))
    failed = [end for end in ends if end != 2]
    assert len(failed) == 1
    assert "cycle" in str(failed[0])
    assert all(f"Probe/{id}" in str(failed[0]) for id in ids)


async def test_a_cycle_through_a_task_is_named_before_the_deadline(system):
    hooks["gather"] = lambda actor: asyncio.gather(actor.add(1), actor.add(2))
    with pytest.raises(ActorFailed, match="Probe/p -> Probe/p"):
        await system.get(Probe, "p").do("gather")


async def test_a_call_to_itself_that_is_not_awaited_is_no_cycle(system):
    later = []

    async def send_and_go_on(actor):
        later.append(actor.add.begin(1))
        later.append(asyncio.create_task(actor.add(2)))
        await asyncio.sleep(3)

    hooks["send"] = send_and_go_on
    await system.get(Probe, "p").do("send")
    assert await asyncio.gather(*later) == [1, 2]


async def test_a_time_out_names_the_actor_that_the_handler_waits_for(system):
    hooks.update(stick=forever, ask=lambda actor: actor.system.get(Probe, "stuck").do("stick"))
    probe = system.get(Probe, "p")
    asking = probe.do.begin("ask")
    with pytest.raises(Unavailable, match="Probe/stuck"):
        await probe.add.options(deadline_s=1)(1)
    assert isinstance(await outcome(asking), OutcomeUnknown)
