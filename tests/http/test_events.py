"""The stream of one entity's events."""

import json
import math
import random

import pytest

from actorkit import ActorSystem, Client, Deleted, Event, PersistentActor, Sealed, State, applies, command
from actorkit.errors import ConfigurationError, DeclarationError, JournalUnavailable
from actorkit.http import Allow, ApiSettings
from tests.http.servers import next_page, on_both, problem, stream
from tests.http.shop import Address, Put, shop_api
from tests.sharding.retention.docks import Dock, Rented, station
from tests.sharding.retention.kit import MovableClock
from tests.support.tuning import tuned
from tests.support.waiting import until


class Said(Event, name="said"):
    text: str


class Whispered(Said):
    to: str


class Moved(Event):
    address: Address
    distance: float


class Signed(Event):
    name: Sealed[str]


class Talk(State):
    @applies(Said)
    def said(self, event: Said) -> None:
        pass

    @applies(Whispered)
    def whispered(self, event: Whispered) -> None:
        pass

    @applies(Moved)
    def moved(self, event: Moved) -> None:
        pass

    @applies(Signed)
    def signed(self, event: Signed) -> None:
        pass


class Room(PersistentActor[Talk, Said | Whispered | Moved | Signed]):
    @command
    def say(self, text: str) -> None:
        self.emit(Said(text))

    @command
    def whisper(self) -> None:
        self.emit(Whispered("secret", "bob"))

    @command
    def move(self, distance: float) -> None:
        self.emit(Moved(Address(zipCode="10115"), distance))

    @command
    def close(self) -> None:
        self.delete()


LISTED = {"events": {Room: [Said, Moved, Deleted]}, "entities": {}, "workflows": ()}


@on_both
async def test_a_stream_has_the_stored_and_the_new_events_of_the_listed_classes(serve, system):
    http = await serve(**LISTED)
    room = system.get(Room, "a/b")
    await room.say("hi\n\nid: 9\x85\u2028\u2029")
    await room.whisper()
    async with stream(http, "/room/a%2Fb/events") as (_, lines):
        first = await next_page(lines)
        assert first.pop("time").endswith("Z")
        assert first == {"type": "said", "version": 1, "event": {"text": "hi\n\nid: 9\x85\u2028\u2029"}}
        await room.move(1.5)
        assert (await anext(lines)).startswith("id: 3@")
        assert (await next_page(lines))["event"]["address"]["zipCode"] == "10115"
        await room.close()
        assert (await next_page(lines))["type"] == "actorkit.Deleted"
    assert "Whispered" not in (await http.get("/openapi.json")).text


@pytest.mark.thorough
async def test_reconnects_at_any_node_leave_no_gap_and_repeat_nothing(serve, tmp_path):
    rng = random.Random(1)
    url = f"sqlite:///{tmp_path}/rooms.db"
    async with ActorSystem(url, shards=2) as owner, ActorSystem(url, owns=False) as other:
        clients = [await serve(owner, **LISTED), await serve(other, **LISTED)]
        room = owner.get(Room, "1")
        await room.say("before")
        unread = []
        last_id = ""
        for _ in range(15):
            async with stream(rng.choice(clients), "/room/1/events?after=1", **{"Last-Event-ID": last_id}) as (
                _,
                lines,
            ):
                for _ in range(rng.randrange(4)):
                    unread.append(str(rng.random()))
                    await room.say(unread[-1])
                    if rng.random() < 0.5:
                        await room.whisper()
                for _ in range(rng.randint(0, len(unread))):
                    message = await next_page(lines)
                    assert message["event"]["text"] == unread.pop(0)
                    last_id = str(message["version"])


async def test_a_stream_is_authorized_limited_and_ended_when_the_permission_ends(serve, system):
    allowed = {("events", Room, "1")}

    def authorize(call):
        return (call.kind, call.target, call.id) in allowed and Allow("ann")

    http = await serve(
        authorize=authorize, settings=tuned(ApiSettings, reauthorize_s=0.01, user_streams_max=1), **LISTED
    )
    assert problem(await http.get("/room/2/events")) == (403, "forbidden")
    async with stream(http, "/room/1/events") as (_, lines):
        assert problem(await http.get("/room/1/events")) == (429, "overloaded")
        allowed.clear()
        assert await next_page(lines) is None
    await until(lambda: not system._event_feeds._feeds)


@pytest.mark.parametrize("listed", [[Said], [Said, Deleted]])
async def test_two_owners_of_an_id_do_not_see_each_others_events(serve, system, listed):
    owner = "ann"
    http = await serve(events={Room: listed}, authorize=lambda call: call.headers["X-User"] == owner and Allow(owner))
    room = system.get(Room, "1")
    await room.say("by ann")
    async with stream(http, "/room/1/events") as (_, lines):
        await room.close()
        owner = "bob"
        await room.say("by bob")
        text = "".join([line async for line in lines])
    assert "by ann" in text
    assert "by bob" not in text
    async with stream(http, "/room/1/events", **{"X-User": "bob"}) as (_, lines):
        if Deleted in listed:
            assert (await next_page(lines))["type"] == "actorkit.Deleted"
        assert (await next_page(lines))["event"] == {"text": "by bob"}


async def test_a_client_that_misses_events_before_a_deletion_learns_of_the_deletion(serve, system):
    room = system.get(Room, "1")
    await room.say("seen")
    await room.say("missed")
    await room.close()
    async with stream(await serve(**LISTED), "/room/1/events?after=1") as (_, lines):
        assert (await next_page(lines))["type"] == "actorkit.Deleted"
    unlisted = await serve(events={Room: [Said]})
    assert problem(await unlisted.get("/room/1/events?after=1")) == (409, "entity-deleted")


@pytest.mark.parametrize("listed", [[Rented], [Rented, Deleted]])
async def test_a_client_that_misses_removed_events_learns_where_the_past_begins(serve, listed):
    async with station("memory://", MovableClock()) as one:
        http = await serve(one.system, events={Dock: listed}, entities={}, workflows=())
        path = "/keep.dock/a/events"
        await one.dock.rent(1, times=2)
        await one.expire()
        await one.dock.rent(2)
        stale = await http.get(f"{path}?after=1")
        assert problem(stale) == (409, "history-removed")
        assert stale.json()["begins_at"] == 3
        for query in ("", "?after=2", "?after=3"):
            async with stream(http, path + query) as (_, lines):
                assert (await next_page(lines))["event"] == {"bikes": 2}
        await one.dock.close(then=3)
        async with stream(http, path) as (_, lines):
            if Deleted in listed:
                assert (await next_page(lines))["type"] == "actorkit.Deleted"
            assert (await next_page(lines))["event"] == {"bikes": 3}
        if Deleted not in listed:
            assert problem(await http.get(f"{path}?after=1")) == (409, "entity-deleted")


async def test_a_cursor_notices_that_another_event_has_taken_its_version(serve, system):
    http = await serve(**LISTED)
    await system.get(Room, "1").say("lost")
    async with stream(http, "/room/1/events") as (_, lines):
        assert await anext(lines) == "retry: 1000"
        last_id = (await anext(lines)).removeprefix("id: ")
    await system.get(Room, "1").say("next")
    async with ActorSystem("memory://", shards=1) as restored:
        await restored.get(Room, "1").say("other")
        after_restore = await serve(restored, **LISTED)
        resumed = {"Last-Event-ID": last_id}
        for query, headers in [
            (f"?cursor={last_id}", {}),
            ("", resumed),
            ("?after=1", resumed),
            ("?cursor=1", resumed),
        ]:
            path = f"/room/1/events{query}"
            assert problem(await after_restore.get(path, headers=headers)) == (409, "version-not-reached")
            async with stream(http, path, **headers) as (_, lines):
                assert (await next_page(lines))["event"] == {"text": "next"}


async def test_a_request_that_cannot_be_continued_gets_a_status(serve):
    http = await serve(**LISTED)
    assert problem(await http.get("/room/1/events?after=1")) == (409, "version-not-reached")
    assert problem(await http.get("/room/1/events", headers={"Last-Event-ID": "9" * 18}))[0] == 409
    assert problem(await http.get("/room/1/events", headers={"Accept": "application/json"}))[0] == 406
    for version in ("-1", "undefined", "9" * 30):
        assert problem(await http.get("/room/1/events", headers={"Last-Event-ID": version}))[0] == 400
        assert problem(await http.get("/room/1/events", params={"after": version}))[0] == 400
    assert (await http.head("/room/1/events")).headers["Content-Type"] == "text/event-stream"


@pytest.mark.thorough
async def test_a_reconnect_during_an_outage_of_the_journal_is_only_delayed(serve, system, monkeypatch):
    async def fail(*args, **kwargs):
        raise JournalUnavailable("down")

    http = await serve(**LISTED)
    await system.get(Room, "1").say("one")
    await system.get(Room, "1").say("two")
    with monkeypatch.context() as outage:
        outage.setattr(system.store, "read_stream", fail)
        async with stream(http, "/room/1/events?after=1") as (_, lines):
            outage.undo()
            assert (await next_page(lines))["event"] == {"text": "two"}


async def test_an_event_that_cannot_be_sent_is_reported_and_not_skipped(serve, system):
    http = await serve(**LISTED)
    await system.get(Room, "1").move(math.inf)
    await system.get(Room, "1").say("later")
    text = (await http.get("/room/1/events")).text
    assert json.loads(text.partition("event: problem\ndata: ")[2])["status"] == 500
    assert "later" not in text


@pytest.mark.parametrize("listed", [[], [Put], [Signed], ["said"], Said])
def test_only_unsealed_events_of_the_entity_can_be_listed(listed):
    with pytest.raises(DeclarationError, match="Room"):
        shop_api(ActorSystem(), events={Room: listed})


def test_a_client_serves_no_events(tmp_path):
    with pytest.raises(ConfigurationError, match="owns=False"):
        shop_api(Client(f"sqlite:///{tmp_path}/rooms.db"), **LISTED)
