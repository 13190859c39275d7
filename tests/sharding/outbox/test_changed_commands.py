"""Commands that a release renames or changes while messages and reminders for them are pending."""

import asyncio
import gc
import re
from dataclasses import dataclass
from datetime import timedelta

import pytest

from actorkit import ActorSystem, Event, PersistentActor, Run, State, applies, command, query, workflow
from actorkit.errors import DeclarationError, PendingCallMismatch

pytestmark = pytest.mark.thorough

HOUR = timedelta(hours=1)


@pytest.fixture(autouse=True)
def no_classes_left():
    """A program consists of all living entity classes, so none may disappear between two starts of a later test."""
    yield
    gc.collect()


class Freed(Event, name="freed"):
    seats: int


class Seats(State):
    free: int = 0

    @applies(Freed)
    def freed(self, event: Freed) -> None:
        self.free += event.seats


def version(change=""):
    """One release of the entity. The first one has ``release(seats)``."""

    class Hold(PersistentActor[Seats, Freed], name="changed-hold"):
        @query
        def free(self) -> int:
            return self.state.free

        if change in ("", "another command"):

            @command
            def place(self, reminders: int, messages: int = 0) -> None:
                for number in range(reminders):
                    self.remind(f"expire {number}", self.release(2), after=HOUR)
                for _ in range(messages):
                    self.send(self.get(Hold, "other").release(2))

            @command
            def release(self, seats: int) -> int:
                self.emit(Freed(seats))
                return self.state.free

        if change in ("renamed", "another command"):

            @command
            def expire(self, seats: int) -> None:
                self.emit(Freed(seats))

            @command
            def plan(self) -> None:
                self.remind("planned", self.expire(5), after=HOUR)

        elif change == "renamed, with the stored name":

            @command(name="release")
            def expire(self, seats: int) -> int:
                self.emit(Freed(seats))
                return self.state.free

        elif change == "a query now":

            @query
            def release(self, seats: int) -> None: ...

        elif change == "renamed parameter":

            @command
            def release(self, count: int = 0) -> None: ...

        elif change == "another type":

            @command
            def release(self, seats: str) -> None: ...

        elif change == "new parameter":

            @command
            def release(self, seats: int, why: str) -> None: ...

        elif change == "new parameter with a default":

            @command
            def release(self, why: str = "", seats: int = 0) -> None:
                self.emit(Freed(seats))

    return Hold


async def with_a_reminder(actor_system):
    old = version()
    system = await actor_system(old)
    await system.get(old, "h").place(1)
    await system.stop()
    return system.store


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ("renamed", "no command has this name"),
        ("a query now", "no command has this name"),
        ("renamed parameter", "unknown field `seats`"),
        ("another type", "Expected `str`, got `int`"),
        ("new parameter", "missing required field `why`"),
    ],
)
async def test_a_changed_command_with_a_pending_reminder_stops_every_start(actor_system, change, said):
    store = await with_a_reminder(actor_system)
    for _ in range(2):
        with pytest.raises(PendingCallMismatch) as caught:
            await actor_system(version(change), journal=store)
        [(problem, _)] = caught.value.problems
        assert all(name in problem for name in ("changed-hold.release", "1 pending", "'changed-hold/h'"))
        assert said in str(caught.value)
        assert "@command(name='release')" in str(caught.value)


@pytest.mark.parametrize("change", ["renamed, with the stored name", "new parameter with a default"])
async def test_a_compatible_change_starts_and_handles_the_reminder(actor_system, change):
    new = version(change)
    system = await actor_system(new, journal=await with_a_reminder(actor_system))
    await asyncio.sleep(2 * HOUR.total_seconds())
    assert await system.get(new, "h").free() == 2


async def test_a_command_may_be_renamed_once_its_calls_are_delivered(actor_system):
    system = await actor_system(version(), journal=await with_a_reminder(actor_system))
    await asyncio.sleep(2 * HOUR.total_seconds())
    await system.stop()
    new = version("renamed")
    assert await (await actor_system(new, journal=system.store)).get(new, "h").free() == 2


async def test_a_rollback_starts_and_leaves_the_calls_of_the_newer_program_to_it(actor_system):
    store, old, new = await with_a_reminder(actor_system), version(), version("another command")
    system = await actor_system(new, journal=store)
    await system.get(new, "h").plan()
    await system.stop()
    system = await actor_system(old, journal=store)
    await asyncio.sleep(HOUR.total_seconds() + 30)
    assert await system.get(old, "h").free() == 2
    await system.stop()
    system = await actor_system(new, journal=store)
    await asyncio.sleep(30)
    assert await system.get(new, "h").free() == 7


@pytest.mark.parametrize("engine", ["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
async def test_all_pending_messages_and_reminders_are_counted(engine, request, tmp_path):
    url = f"sqlite:///{tmp_path}/holds.db"
    if engine == "postgres":
        url = f"{request.getfixturevalue('postgres').url}&schema=changed_commands"
    old = version()
    async with ActorSystem(url, shards=4, entities=[old]) as system:
        system.relay.close()
        await system.get(old, "h").place(600, 700)
    new = version("renamed")
    with pytest.raises(PendingCallMismatch, match="changed-hold.release, 1,300 pending"):  # noqa: RUF043
        await ActorSystem(url, entities=[new]).start()
    async with ActorSystem(url, entities=[new], owns=False) as client:
        assert client.members, "a program that owns no entities handles no messages, so it starts"


@dataclass
class Go:
    pass


async def test_the_stored_name_keeps_idempotency_keys_and_open_runs_valid(actor_system):
    hold, method = version(), "release"

    @workflow(name="changed-commands")
    async def free_twice(run: Run) -> int:
        await getattr(run.get(hold, "h"), method)(1)
        await run.wait(Go)
        return await getattr(run.get(hold, "h"), method)(1)

    system = await actor_system(hold)
    assert await system.get(hold, "h").release.options(idempotency_key="k")(10) == 10
    await system.get(free_twice, "r").start()
    await asyncio.sleep(10)
    await system.stop()
    hold, method = version("renamed, with the stored name"), "expire"
    system = await actor_system(hold, journal=system.store)
    assert await system.get(hold, "h").expire.options(idempotency_key="k")(10) == 10
    await system.get(free_twice, "r").signal(Go())
    assert await system.get(free_twice, "r").result() == 12


async def test_other_nodes_call_a_command_by_its_stored_name(simulated_cluster):
    hold = version("renamed, with the stored name")
    cluster = await simulated_cluster(hold, nodes=2)
    for number in range(8):
        assert (
            await cluster.surely(lambda n=number: cluster.get(hold, f"h{n}").expire.options(idempotency_key="k")(3))
            == 3
        )


async def test_a_message_to_a_command_with_a_reply_is_delivered_quietly_across_nodes(simulated_cluster):
    hold = version()
    cluster = await simulated_cluster(hold, nodes=2)
    await asyncio.sleep(5)
    for number in range(16):
        await cluster.get(hold, f"h{number}").place(0, 1)
    await asyncio.sleep(5)
    relays = [node.system.relay for node in cluster.world.nodes]
    assert await cluster.get(hold, "other").free() == 32
    assert all(relay.delivered for relay in relays)
    assert [relay.failed for relay in relays] == [0, 0]


def test_a_stored_name_is_unique_and_spelled_like_a_method():
    with pytest.raises(DeclarationError, match=r"Twice\.expire .*Twice\.release .*'release'"):

        class Twice(PersistentActor[Seats, Freed]):
            @command(name="release")
            def expire(self) -> None: ...

            @query
            def release(self) -> None: ...

    for name in ("", "a.b", 7):
        with pytest.raises(DeclarationError, match=re.escape(repr(name))):
            command(name=name)(lambda self: None)
