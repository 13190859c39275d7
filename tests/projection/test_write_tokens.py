"""``Projections.caught_up`` with a token, and ``View.caught_up``, on real databases."""

import asyncio

import pytest
import sqlalchemy as sa

import actorkit
from actorkit import ActorSystem, Run, workflow
from actorkit.errors import InvalidToken
from actorkit.http import WriteTokenCookie
from actorkit.projection import Projections, ProjectionSettings
from actorkit.projection.database.kept import CURSOR
from actorkit.projection.database.progress import Progress
from tests.projection.kit import projector_of
from tests.projection.pools import Occupancy, Pool, Wider, rows
from tests.readmodel.shop import Item
from tests.support.tuning import tuned
from tests.support.waiting import until

PATIENCE_S = 60
EAGER = tuned(ProjectionSettings, poll_s=0.01)


async def held(reports, token):
    await reports.caught_up(Occupancy, token, deadline_s=PATIENCE_S)
    return {row["pool"]: row["held"] for row in await rows(reports)}


@pytest.fixture
def journal(request, url, tmp_path):
    if url.startswith("sqlite"):
        return f"sqlite:///{tmp_path}/pools.db"
    server = request.getfixturevalue("postgres")
    return f"{server.url}&schema={server.new_schema()}"


@pytest.mark.heavy_cases("postgresql")
async def test_one_token_serves_the_table_and_the_view_on_both_nodes_and_after_a_hand_off(journal, url):
    async def write(system, ids):
        with actorkit.writes() as written:
            await system.get(Item, ids[0]).stock(1)
            await actorkit.atomically(*(system.get(Pool, id).reserve(1) for id in ids[:5]))
            await asyncio.gather(*(system.get(Pool, id).reserve(1) for id in ids[5:]))
        return written.token

    async def check(system, reports, token, ids, units):
        view = system.view(Item.units)
        await view.caught_up(token, deadline_s=PATIENCE_S)
        assert view.get(ids[0]).value == units
        assert (await held(reports, token)).items() >= dict.fromkeys(ids, units).items()

    few, many = [f"f{number}" for number in range(6)], [f"m{number}" for number in range(80)]
    async with (
        ActorSystem(journal, name="n1", shards=8, entities=[Item]) as one,
        Projections(one, url, [Occupancy]) as of_one,
    ):
        async with (
            ActorSystem(journal, name="n2", entities=[Item]) as other,
            Projections(other, url, [Occupancy]) as of_other,
        ):
            await until(lambda: other.region.served_shards)
            for units, ids in [(1, few), (2, few), (1, many)]:
                await check(other, of_other, await write(one, ids), ids, units)
            token = await write(other, few)
        await check(one, of_one, token, few, 3)


@pytest.mark.thorough
async def test_a_separate_process_keeps_a_version_current_that_only_some_nodes_run(tmp_path):
    journal = f"sqlite:///{tmp_path}/pools.db"
    url = f"sqlite:///{tmp_path}/reports.db"
    async with (
        ActorSystem(journal, name="old", shards=1, entities=[Pool]) as old,
        Projections(old, url, [Occupancy]),
        ActorSystem(journal, name="new", owns=False) as new,
        Projections(new, url, [Wider], settings=EAGER) as of_new,
    ):
        with actorkit.writes() as written:
            await new.get(Pool, "a").reserve(2)

        async def names_the_cause():
            with pytest.raises(TimeoutError) as raised:
                await of_new.caught_up(Wider, written.token, deadline_s=0.1)
            return "in shards of other nodes, which may not run version 2" in str(raised.value)

        await until(names_the_cause)
        async with Projections(journal, url, [Wider]):
            await of_new.caught_up(Wider, written.token, deadline_s=PATIENCE_S)
        assert await rows(of_new, "occupancy_2") == [{"pool": "a", "doubled": 4}]


async def test_a_dead_letter_fails_only_the_tokens_that_cover_its_entity(tmp_path):
    async with (
        ActorSystem("memory://", shards=1) as system,
        Projections(system, f"sqlite:///{tmp_path}/reports.db", [Occupancy], settings=EAGER) as reports,
    ):
        with actorkit.writes() as unlucky:
            await system.get(Pool, "a").reserve(13)
        with actorkit.writes() as lucky:
            await system.get(Pool, "b").reserve(1)
        assert await held(reports, lucky.token) == {"b": 1}
        with actorkit.writes() as many:
            await asyncio.gather(*(system.get(Pool, str(number)).reserve(1) for number in range(70)))

        async def names_the_letter(token):
            with pytest.raises(TimeoutError) as raised:
                await reports.caught_up(Occupancy, token, deadline_s=0.1)
            return "projected.pool/a is a dead letter" in str(raised.value)

        await until(lambda: names_the_letter(unlucky.token))
        assert len(await held(reports, many.token)) == 71
        await until(lambda: names_the_letter("*"))
        await book_in_a_run(system, ["a"], 1)
        with actorkit.writes() as run:
            await system.get(booking, "a").result()
        await until(lambda: names_the_letter(run.token))
        await reports.caught_up(Occupancy, deadline_s=PATIENCE_S)


async def test_a_stalled_projection_delays_only_tokens_with_writes_of_its_types(tmp_path):
    async with ActorSystem("memory://") as system:
        reports = Projections(system, f"sqlite:///{tmp_path}/reports.db", [Occupancy])
        async with reports:
            await projector_of(reports, "occupancy")._tasks.close()
            with actorkit.writes() as written:
                await system.get(Item, "a").stock(1)
                await reports.caught_up(Occupancy, written.token, deadline_s=0)
                await system.get(Pool, "a").reserve(1)
            for token in (written.token, None):
                with pytest.raises(TimeoutError, match="occupancy"):
                    await reports.caught_up(Occupancy, token, deadline_s=0.05)
            with pytest.raises(InvalidToken):
                await reports.caught_up(Occupancy, written.token[:-1])


async def test_a_cursor_from_before_a_loss_of_commits_does_not_pass_for_progress(tmp_path, monkeypatch):
    async with (
        ActorSystem("memory://", shards=1) as system,
        Projections(system, f"sqlite:///{tmp_path}/reports.db", [Occupancy], settings=EAGER) as reports,
    ):
        await system.get(Pool, "a").reserve(1)
        assert await held(reports, None) == {"a": 1}
        async with reports.engine.begin() as db:
            await db.execute(sa.update(CURSOR).values(position=10))
        monkeypatch.setattr(type(system.store), "generation", system.store.generation + 1)
        with actorkit.writes() as written:
            await system.get(Pool, "a").reserve(1)
        with pytest.raises(TimeoutError):
            await reports.caught_up(Occupancy, written.token, deadline_s=0.3)


async def test_closing_waits_for_the_read_of_a_caller_that_has_given_up(tmp_path, monkeypatch):
    """If the end of the event loop interrupts the cleanup of a cancelled read on SQLite, ``asyncio.run`` can hang."""
    reads = []

    async def slow_read(progress, db):
        reads.append(asyncio.current_task())
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.2)

    async with ActorSystem("memory://", shards=1) as system:
        async with Projections(system, f"sqlite:///{tmp_path}/reports.db", [Occupancy]) as reports:
            monkeypatch.setattr(Progress, "positions", slow_read)
            caller = asyncio.create_task(reports.caught_up(Occupancy))
            await until(lambda: reads)
            caller.cancel()
            await asyncio.wait([caller])
        assert all(read.done() for read in reads)


@workflow(name="projected.booking")
async def booking(run: Run, ids: list[str], units: int) -> None:
    for id in ids:
        await run.get(Pool, id).reserve(units)


async def book_in_a_run(system, ids, units):
    await system.get(booking, ids[-1])(ids, units)


async def book_directly(system, ids, units):
    for id in ids:
        await system.get(Pool, id).reserve(units)


@pytest.mark.thorough
@pytest.mark.parametrize("book", [book_in_a_run, book_directly])
async def test_a_wide_token_fails_for_its_own_dead_letter_and_for_no_older_one(tmp_path, book):
    async with (
        ActorSystem("memory://", shards=1) as system,
        Projections(system, f"sqlite:///{tmp_path}/reports.db", [Occupancy], settings=EAGER) as reports,
    ):
        many = [str(number) for number in range(70)]

        async def names_the_letter(token):
            with pytest.raises(TimeoutError) as raised:
                await reports.caught_up(Occupancy, token, deadline_s=0.1)
            return "projected.pool/a is a dead letter" in str(raised.value)

        with actorkit.writes() as own:
            await book(system, many, 1)
            await book(system, ["a"], 13)
        with actorkit.writes() as later:
            await book(system, [*many, "b"], 1)
        assert len(await held(reports, later.token)) == 71
        assert len(await held(reports, actorkit.writes(later.token).token)) == 71
        for token in (own.token, f"{later.token},*", actorkit.writes(own.token, later.token).token):
            await until(lambda token=token: names_the_letter(token))
        with actorkit.writes() as behind_the_letter:
            await book(system, [*many, "a", "c"], 1)
        await until(lambda: names_the_letter(behind_the_letter.token))


async def cookie_after(write, cookie):
    """Return the token in a browser's cookie after one more request."""
    sent = []

    async def app(scope, receive, send):
        await write
        await send({"type": "http.response.start", "status": 200})

    async def send(message):
        sent.append(message)

    await WriteTokenCookie(app, name="w")(
        {"type": "http", "headers": [(b"cookie", f"w={cookie}".encode())]}, None, send
    )
    [(_, header)] = sent[0]["headers"]
    return header.decode().partition(";")[0].removeprefix("w=")


@pytest.mark.parametrize("book", [book_in_a_run, book_directly])
async def test_a_dead_letter_fails_only_the_browser_that_has_caused_it(tmp_path, book):
    async with (
        ActorSystem("memory://", shards=1) as system,
        Projections(system, f"sqlite:///{tmp_path}/reports.db", [Occupancy], settings=EAGER) as reports,
    ):
        lucky = await cookie_after(book_directly(system, ["b"], 1), "")
        lucky = await cookie_after(book_directly(system, ["c"], 1), lucky)
        unlucky = await cookie_after(book_directly(system, ["d"], 1), "")
        unlucky = await cookie_after(book(system, ["a"], 13), unlucky)
        unlucky = await cookie_after(book_directly(system, ["d"], 1), unlucky)

        async def names_the_letter():
            with pytest.raises(TimeoutError) as raised:
                await reports.caught_up(Occupancy, unlucky, deadline_s=0.1)
            return "projected.pool/a is a dead letter" in str(raised.value)

        await until(names_the_letter)
        assert await held(reports, lucky) == {"b": 1, "c": 1, "d": 2}


@workflow(name="projected.trip")
async def trip(run: Run, ids: list[str], units: int) -> None:
    await run.get(booking, ids[-1])(ids, units)


async def book_in_a_child(system, ids, units):
    await system.get(trip, ids[-1])(ids, units)


async def book_with_keys(system, ids, units):
    for id in ids:
        await system.get(Pool, id).reserve.options(idempotency_key="k")(units)


@pytest.mark.thorough
@pytest.mark.parametrize("book", [book_in_a_run, book_in_a_child, book_with_keys])
async def test_the_wide_token_of_a_retry_fails_for_the_dead_letter_of_the_first_attempt(tmp_path, book):
    async with (
        ActorSystem("memory://", shards=1) as system,
        Projections(system, f"sqlite:///{tmp_path}/reports.db", [Occupancy], settings=EAGER) as reports,
    ):

        async def token_after(book_others, id, units):
            with actorkit.writes() as written:
                await book_others(system, [str(number) for number in range(65)], 1)
                await book(system, [id], units)
            await reports.caught_up(Occupancy, deadline_s=PATIENCE_S)
            return written.token

        async def names_the_letter(token):
            with pytest.raises(TimeoutError) as raised:
                await reports.caught_up(Occupancy, token, deadline_s=0.1)
            return "projected.pool/a is a dead letter" in str(raised.value)

        await book(system, ["a"], 13)
        for book_others in (book_directly, book_with_keys):
            token = await token_after(book_others, "a", 13)
            await until(lambda token=token: names_the_letter(token))
        assert "b" in await held(reports, await token_after(book_directly, "b", 1))
