"""Presence on one node, in the pytest fixture."""

import asyncio
from dataclasses import dataclass, field

import pytest

from actorkit import ActorSystem, Client, Overloaded, Presence, SystemSettings, by, by_each, by_range
from actorkit.errors import ConfigurationError, DeclarationError, InvalidId, Unavailable, ValueTooLarge
from actorkit.readmodel.settings import ReadModelSettings


@dataclass
class Seen:
    room: str
    tags: list[str] = field(default_factory=list)


online = Presence("online", Seen, indexes=[by("room"), by_each("tags")])
vans = Presence("vans", int)


def shown(system, presence):
    return {key: entry.value for key, entry in system.view(presence).items().items()}


async def test_a_held_entry_shows_until_its_block_ends(actor_system):
    system = await actor_system()
    await system.served()
    view = system.view(online)
    lobby = view.changes(room="lobby")
    async with online.hold(system, "ann", Seen("lobby")) as held:
        assert view.get("ann").value == Seen("lobby")
        assert (await anext(lobby)).entry.value == Seen("lobby")
        held.update(Seen("garden"))
        assert (await anext(lobby)).entry is None
        assert list(view.find(room="garden").entries) == ["ann"]
    assert len(view) == 0
    assert view.find(room="garden").entries == {}
    assert view.incomplete is None
    with pytest.raises(RuntimeError, match="'ann'"):
        held.update(Seen("lobby"))


async def test_a_live_page_follows_joins_and_leaves(actor_system):
    system = await actor_system()
    lobby = system.view(online).select(room="lobby")
    pages = lobby.follow()
    for user in "ann", "bob":
        assert (await anext(pages)).entries == {}
        async with online.hold(system, user, Seen("lobby")):
            assert list((await anext(pages)).entries) == [user]
            assert lobby.count() == 1
    await system.stop()
    assert all(page.entries == {} for page in [each async for each in pages])


async def test_an_ordered_live_page_outlasts_an_empty_view(actor_system):
    system = await actor_system()
    ranked = Presence("ranked", Seen, indexes=[by_range("room")])
    pages = system.view(ranked).select().follow("-room")
    for _ in range(2):
        assert (await anext(pages)).entries == {}
        async with ranked.hold(system, "ann", Seen("a")), ranked.hold(system, "bob", Seen("b")):
            assert list((await anext(pages)).entries) == ["bob", "ann"]


async def test_a_kept_total_does_not_keep_an_ended_value(actor_system):
    system = await actor_system()
    for number in range(1100):
        vans.set(system, str(number), 1, ttl_s=600)
    view = system.view(vans)
    assert view.select().sum("real") == 1100
    vans.remove(system, "0")
    assert view._values.totals._log
    await asyncio.sleep(60)
    assert not view._values.totals._log
    assert view.select().sum("real") == 1099


async def test_a_hold_serves_one_block_at_a_time(actor_system):
    system = await actor_system()
    hold = vans.hold(system, "v", 1)
    for _ in range(2):
        async with hold:
            with pytest.raises(RuntimeError, match="in use"):
                await hold.__aenter__()
            assert shown(system, vans) == {"v": 1}
        assert shown(system, vans) == {}


async def test_the_number_of_names_is_bounded(actor_system):
    system = await actor_system()
    for number in range(1000):
        system.view(Presence(f"room-{number}", int))
    with pytest.raises(DeclarationError, match="indexed field"):
        system.view(vans)


async def test_a_cancelled_holder_leaves(actor_system):
    system = await actor_system()

    async def socket():
        async with online.hold(system, "ann", Seen("lobby")):
            await asyncio.Event().wait()

    task = asyncio.ensure_future(socket())
    await anext(system.view(online).changes())
    task.cancel()
    await asyncio.wait([task])
    assert shown(system, online) == {}


@pytest.mark.parametrize("leaves", [0, 1])
async def test_a_key_stays_until_its_last_holder_has_left(actor_system, leaves):
    system = await actor_system()
    tabs = [vans.hold(system, "v", number) for number in range(2)]
    for tab in tabs:
        await tab.__aenter__()
    assert shown(system, vans) == {"v": 1}
    await tabs[leaves].__aexit__(None, None, None)
    assert shown(system, vans) == {"v": 1 - leaves}
    await tabs[1 - leaves].__aexit__(None, None, None)
    assert shown(system, vans) == {}


async def test_an_entry_expires_after_the_time_to_live_of_its_last_write(actor_system):
    system = await actor_system()
    vans.set(system, "longer", 1, ttl_s=5)
    vans.set(system, "longer", 2, ttl_s=20)
    vans.set(system, "shorter", 1, ttl_s=60)
    vans.set(system, "shorter", 2, ttl_s=10)
    actor_system.clock.jump(3600)
    await asyncio.sleep(9.9)
    assert shown(system, vans) == {"longer": 2, "shorter": 2}
    await asyncio.sleep(0.2)
    assert shown(system, vans) == {"longer": 2}
    await asyncio.sleep(10)
    assert shown(system, vans) == {}


async def test_remove_ends_a_set_entry_and_leaves_a_held_one(actor_system):
    system = await actor_system()
    async with vans.hold(system, "held", 1):
        vans.set(system, "held", 2, ttl_s=60)
        vans.set(system, "set", 3, ttl_s=60)
        assert shown(system, vans) == {"held": 2, "set": 3}
        for key in "held", "set", "unknown":
            vans.remove(system, key)
        assert shown(system, vans) == {"held": 1}
    actor_system.clock.jump(-3600)
    vans.set(system, "set", 4, ttl_s=60)
    assert shown(system, vans) == {"set": 4}


async def test_a_value_is_copied(actor_system):
    system = await actor_system()
    seen = Seen("lobby", ["a"])
    online.set(system, "ann", seen, ttl_s=1)
    seen.tags.append("b")
    assert shown(system, online) == {"ann": Seen("lobby", ["a"])}


@pytest.mark.parametrize(
    ("key", "value", "ttl_s", "error"),
    [
        ("", Seen("a"), 1, InvalidId),
        (7, Seen("a"), 1, InvalidId),
        ("\ud800", Seen("a"), 1, InvalidId),
        ("k", None, 1, TypeError),
        ("k", Seen(7), 1, TypeError),
        ("k", Seen("a" * 70_000), 1, ValueTooLarge),
        ("k", Seen("a"), 0, ValueError),
        ("k", Seen("a"), float("nan"), ValueError),
        ("k", Seen("a"), float("inf"), ValueError),
    ],
)
async def test_an_invalid_write_changes_nothing(actor_system, key, value, ttl_s, error):
    system = await actor_system()
    online.set(system, "k", Seen("before"), ttl_s=1)
    with pytest.raises(error):
        online.set(system, key, value, ttl_s=ttl_s)
    assert shown(system, online) == {"k": Seen("before")}


@pytest.mark.parametrize(
    ("name", "type", "indexes"), [("", int, []), ("a", object, []), ("a", Seen, [by("floor")]), ("a", Seen, by("room"))]
)
def test_an_invalid_declaration_is_refused(name, type, indexes):
    with pytest.raises(DeclarationError, match="presence"):
        Presence(name, type, indexes=indexes)


async def test_only_equal_declarations_may_share_a_name(actor_system):
    system = await actor_system()
    vans.set(system, "v", 1, ttl_s=1)
    assert shown(system, Presence("vans", int)) == {"v": 1}
    system.view(online)
    for other in Presence("vans", str), Presence("online", Seen):
        with pytest.raises(DeclarationError, match=other.name):
            system.view(other)


async def test_entries_and_bytes_are_bounded(actor_system):
    limits = ReadModelSettings(presence_max_entries=2, presence_max_bytes=200)
    system = await actor_system(settings=SystemSettings(readmodel=limits))
    async with online.hold(system, "ann", Seen("lobby")) as held:
        vans.set(system, "v", 1, ttl_s=1)
        vans.set(system, "v", 2, ttl_s=1)
        with pytest.raises(Overloaded, match="presence_max_entries"):
            await online.hold(system, "ann", Seen("garden")).__aenter__()
        with pytest.raises(Overloaded, match="presence_max_bytes"):
            held.update(Seen("x" * 200))
        assert shown(system, online) == {"ann": Seen("lobby")}
    await asyncio.sleep(2)
    online.set(system, "bob", Seen("x" * 150), ttl_s=1)
    vans.set(system, "w", 1, ttl_s=1)


async def test_waiting_for_a_version_or_a_token_is_refused(actor_system):
    view = (await actor_system()).view(vans).partial()
    with pytest.raises(ConfigurationError, match="vans"):
        await view.wait_for("v", version=1, deadline_s=1)
    with pytest.raises(ConfigurationError, match="vans"):
        await view.caught_up("", deadline_s=1)


async def test_a_restarted_system_has_no_entries_and_earlier_holds_end_quietly(actor_system):
    system = await actor_system()
    changes = system.view(vans).changes()
    async with vans.hold(system, "v", 1) as held:
        await system.stop()
        assert [change.id async for change in changes] == ["v"]
        with pytest.raises(Unavailable, match="stopped"):
            vans.set(system, "w", 1, ttl_s=1)
        await system.start()
        with pytest.raises(Unavailable, match="stopped"):
            held.update(2)
        assert shown(system, vans) == {}
    vans.set(system, "w", 1, ttl_s=1)
    assert shown(system, vans) == {"w": 1}


def test_a_client_an_unstarted_system_and_another_thread_are_refused():
    async def main():
        with pytest.raises(ConfigurationError, match="not been started"):
            vans.set(ActorSystem(), "v", 1, ttl_s=1)
        with pytest.raises(TypeError, match=r"not a Client\. .*client\.run"):
            vans.set(Client("sqlite:///unused.db"), "v", 1, ttl_s=1)
        async with ActorSystem(client=True) as client:
            with pytest.raises(ConfigurationError, match="read_model=True"):
                vans.set(client, "v", 1, ttl_s=1)
        async with ActorSystem() as system:
            with pytest.raises(RuntimeError, match="another event loop"):
                await asyncio.to_thread(vans.set, system, "v", 1, ttl_s=1)

    asyncio.run(main())
