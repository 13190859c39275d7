"""What editors and type checkers know of calls on a reference. No line here may be reported."""

# pyright: strict

from asyncio import Future
from collections.abc import Coroutine
from datetime import datetime
from typing import Any, assert_type

from actorkit import ActorSystem, Past, PersistentActor, Presence, View, command, published, query
from actorkit.readmodel import Entry, Page, Query, one_of
from tests.typing.snippets.pool import Noted, Pool, PoolState, Released, Reserved


async def handlers(system: ActorSystem) -> None:
    pool = system.get(Pool, "p")
    assert_type(pool, Pool)
    assert_type(await pool.reserve(3), str)
    assert_type(await pool.reserve(units=3), str)
    assert_type(await pool.release("r"), int)
    assert_type(await pool.release("r", force=True), int)
    assert_type(await pool.free(), int)
    assert_type(await pool.held(), dict[str, int])
    assert_type(await pool.look(1), str | None)
    assert_type(pool.reserve.begin(3), Future[str])
    assert_type(await pool.release.begin("r", force=True), int)


class Lender(PersistentActor[PoolState, Reserved | Released]):
    """What is known within an entity."""

    @command
    def lend(self, units: int) -> int:
        other = self.get(Pool, "other")
        assert_type(other, Pool)
        self.send(assert_type(other.reserve(units), Coroutine[Any, Any, str]))
        self.send(assert_type(self.lend(3), Coroutine[Any, Any, int]))
        assert_type(self.state, PoolState)
        assert_type(self.context.now, datetime)
        assert_type(self.context.new_id(), str)
        assert_type(self.context.idempotency_key, str | None)
        return self.state.free


async def options_keep_the_types(system: ActorSystem) -> None:
    pool = system.get(Pool, "p")
    assert_type(await pool.reserve.options(idempotency_key="k", deadline_s=2)(3), str)
    assert_type(await pool.release.options(idempotency_key="k")("r", force=True), int)
    call: Coroutine[Any, Any, str] = pool.reserve(3)
    assert_type(await call, str)


def added_fields_have_defaults() -> None:
    assert_type(Noted("a note").author, str)
    assert_type(Noted("a note", "ann", ["new"], priority=3).priority, int | None)


async def the_rest_of_the_system(system: ActorSystem) -> None:
    assert_type(await system.state_at(Pool, "p", version=1), Past[PoolState])
    assert_type((await system.state_at(Pool, "p", version=1)).state.free, int)
    view = system.view(Pool.availability)
    assert_type(view, View[int])
    assert_type(system.view(Pool.described), View[str])
    assert_type(Pool.availability.decode(b"\x03"), int)
    entry = view.get("p")
    if entry is not None:
        assert_type(entry.value, int)


async def lists(view: View[str]) -> None:
    selected = view.select(author=one_of(["ann", None])).select(self=1)
    assert_type(selected, Query[str])
    page = selected.page("-created", limit=5)
    assert_type(page.entries, dict[str, Entry[str]])
    assert_type(selected.page(cursor=page.next).next, str | None)
    assert_type(selected.count(), int)
    assert_type(selected.count(by="tags"), dict[Any, int])
    assert_type(selected.sum("likes", by="author"), dict[Any, Any])
    async for live in selected.follow("-created"):
        assert_type(live, Page[str])


class Reusing(Pool, name="reusing"):
    @published
    def doubled(self) -> int:
        return 2

    @query
    def both(self) -> int:
        assert_type(self.availability(), int | None)
        return self.doubled() + 1


def views_of_a_subclass(system: ActorSystem) -> None:
    assert_type(system.view(Reusing.availability), View[int])
    assert_type(system.view(Reusing.doubled), View[int])


async def presence(system: ActorSystem) -> None:
    online = Presence("online", str)
    assert_type(system.view(online), View[str])
    assert_type(system.view(Presence[int | str]("either", int | str)), View[int | str])
    online.set(system, "ann", "lobby", ttl_s=30)
    async with online.hold(system, "ann", "lobby") as held:
        held.update("garden")
