"""A moved booking can be traced from its old id, and a move uses one idempotency key, for its final result only."""

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from actorkit import Unavailable, atomically
from examples.capacity_service import changes, domain
from examples.capacity_service.entity import Pool, PoolSettings
from tests.capacity_service.service import Client, Reply, serving, settings


async def move(service: Client, id: str, pool_id: str, *, key: str | None = None, **members: Any) -> Reply:
    return await service.post("change", {"reservation_id": id, "pool_id": pool_id, **members}, key=key)


async def look_up(service: Client, id: str) -> Reply:
    return await service.get(f"/rpc/reservations/{id}")


async def reserved(service: Client) -> list[int]:
    return [(await service.get(f"/rpc/pools/{id}")).body["reserved"] for id in "pq"]


async def book(service: Client, **members: Any) -> None:
    """Create the pools ``p`` and ``q``, and the reservation ``p~a`` of two units."""
    await service.pool("p")
    await service.pool("q")
    await service.reserve("p", 2, reservation_id="a", **members)


async def test_every_answer_about_the_old_id_names_the_successor(service: Client) -> None:
    await book(service)
    assert "moved_to" not in (await look_up(service, "p~a")).body
    new = (await move(service, "p~a", "q")).body["reservation_id"]

    old = {"reservation_id": "p~a"}
    shown = {**old, "pool_id": "p", "quantity": 2, "held": 0, "status": "released", "moved_to": new}
    assert (await look_up(service, "p~a")).body == shown
    for call, body, problem in [
        ("confirm", old, "reservation-released"),
        ("confirm-all", {"confirmations": [old]}, "reservation-released"),
        ("change", {**old, "quantity": 3}, "reservation-released"),
        ("change", {**old, "pool_id": "q"}, "reservation-released"),
        ("reserve", {"pool_id": "p", "quantity": 2, "reservation_id": "a"}, "reservation-released"),
    ]:
        reply = await service.post(call, body)
        assert reply.status == 409, call
        assert reply.problem == problem
        assert reply.body["moved_to"] == new
    nothing_freed = {**old, "pool_id": "p", "released": 0, "held": 0, "remaining": 10, "version": 3, "moved_to": new}
    assert (await service.release("p~a")).body == nothing_freed
    assert (await service.release("p~a", quantity=1)).body == nothing_freed
    assert await reserved(service) == [0, 2]

    # A client may cancel a booking by all the ids that it has had.
    both = await service.post("release-all", {"releases": [old, {"reservation_id": new}]})
    of_old, of_new = both.body["releases"]
    assert of_old == nothing_freed
    assert of_new["released"] == 2
    assert "moved_to" not in of_new
    assert (await service.release(new)).body["released"] == 0
    assert "moved_to" not in (await look_up(service, new)).body


@pytest.mark.thorough
async def test_the_first_id_leads_to_a_booking_that_has_moved_there_and_back(tmp_path: Path) -> None:
    async with serving(settings(tmp_path)) as service:
        await book(service, hold_s=600)
        second = (await move(service, "p~a", "q")).body["reservation_id"]
        third = (await move(service, second, "p", quantity=3)).body["reservation_id"]
    async with serving(settings(tmp_path)) as service:
        assert (await look_up(service, "p~a")).body["moved_to"] == second
        assert (await look_up(service, second)).body["moved_to"] == third
        assert (await look_up(service, third)).body["held"] == 3


@pytest.mark.thorough
async def test_the_successor_outlasts_the_memory_of_releases_until_the_id_is_used_again(service: Client) -> None:
    await book(service)
    with mock.patch.object(Pool, "settings", PoolSettings(released_memory_s=0)):
        moved = await move(service, "p~a", "q", key="k")
        await service.reserve("p")
    for reply in (await look_up(service, "p~a"), await service.release("p~a")):
        assert reply.problem == "reservation-not-found"
        assert reply.body["moved_to"] == moved.body["reservation_id"]
    assert (await move(service, "p~a", "q", key="k")).body == moved.body

    await service.reserve("p", reservation_id="a")
    assert (await service.release("p~a")).body["released"] == 1
    assert "moved_to" not in (await look_up(service, "p~a")).body


def test_a_pool_remembers_a_bounded_number_of_successors() -> None:
    state = domain.PoolState(version=1, capacity=1)
    with mock.patch("examples.capacity_service.state._MOVES_MAX", 2):
        for part in "abc":
            state.granted(domain.Reserved(part, 1))
            state.freed(domain.Released(part, 1, at_us=1, moved_to=f"q~{part}"))
    assert state.moved == {"b": "q~b", "c": "q~c"}


async def test_a_move_needs_one_key(tmp_path: Path) -> None:
    async with serving(settings(tmp_path, keys_max=1)) as service:
        await book(service, hold_s=600)
        assert (await move(service, "p~a", "q", key="k")).status == 200


@pytest.mark.thorough
@pytest.mark.parametrize("next_change", [{"pool_id": "q"}, {"pool_id": "q", "quantity": 1}, {"quantity": 3}])
@pytest.mark.parametrize("status", [429, 503])
async def test_a_move_that_was_not_executed_leaves_its_key_free(
    service: Client, status: int, next_change: dict[str, Any]
) -> None:
    await book(service, hold_s=600)
    # Both failures come after the first attempt, in which the source states the terms.
    failure: Any = mock.patch.object(Pool, "settings", PoolSettings(reservations_max=0))
    if status == 503:
        failure = mock.patch.object(changes, "_left_s", side_effect=[5, Unavailable("pool/q", "late")])
    with failure:
        assert (await move(service, "p~a", "q", key="k")).status == status
    assert await reserved(service) == [2, 0]
    assert (await service.post("change", {"reservation_id": "p~a", **next_change}, key="k")).status == 200


@pytest.mark.thorough
async def test_a_move_takes_the_units_that_are_held_when_it_commits(service: Client) -> None:
    await book(service)
    system = service.node.system
    attempts = 0

    async def release_one_after_the_first_attempt(*calls: Any, **options: Any) -> Any:
        nonlocal attempts
        attempts += 1
        if attempts == 2:
            await system.get(Pool, "p").release("a", 1)
        return await atomically(*calls, **options)

    with mock.patch.object(type(system), "atomically", staticmethod(release_one_after_the_first_attempt)):
        assert (await move(service, "p~a", "q", key="k")).body["quantity"] == 1
    assert await reserved(service) == [0, 1]


@pytest.mark.thorough
async def test_a_cancellation_that_races_a_move_frees_the_units_or_names_the_successor(service: Client) -> None:
    await book(service)
    for _ in range(10):
        id = (await service.reserve("p")).body["reservation_id"]
        moved, released = await asyncio.gather(move(service, id, "q"), service.release(id))
        if moved.status == 200:
            assert released.body["released"] == 0
            await service.release(released.body["moved_to"])
        else:
            assert moved.problem == "reservation-released"
            assert released.body["released"] == 1
        assert await reserved(service) == [2, 0]
