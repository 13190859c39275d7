"""A ``Table`` that follows the latest state."""

from functools import partial

import pytest
import sqlalchemy as sa
from structlog.testing import capture_logs

from actorkit import ActorSystem, Deleted
from actorkit.errors import DeclarationError
from actorkit.projection import AtLeastOnce, Projections, Table, child_key, key, on
from actorkit.projection.tools.verifying import verify_table
from tests.state_actor.kit import Count, Counter, trimmed
from tests.support.waiting import until


class Totals(Table, name="state_totals"):
    id: str = key()
    total: int = 0

    @on(Count)
    def stored(self, state: Count) -> None:
        if state.total == 13:
            raise ValueError("unlucky")
        # Each state begins a new row, so even this does not depend on the states that were skipped.
        self.total += state.total
        if state.total > 1_000:
            self.delete()


class Notes(Table, name="state_notes"):
    id: str = key()
    text: str = child_key()

    @on(Count, each=lambda state: state.notes, child=lambda text: text, replace=True)
    def stored(self, state: Count, text: str) -> None:
        pass


async def rows(projections, table):
    await projections.caught_up(table)
    async with projections.engine.connect() as db:
        return sorted(map(tuple, await db.execute(sa.text(f"SELECT * FROM {table.table_name}"))))


@pytest.mark.thorough
@pytest.mark.asyncio
async def test_a_table_has_the_latest_states_whichever_it_has_seen(database, tmp_path, no_delay):
    url = f"sqlite:///{tmp_path}/tables.db"
    async with ActorSystem(database.url, shards=2, operations="") as system:
        a, b, c, d = (system.get(Counter, id) for id in "abcd")
        async with Projections(system, url, [Totals, Notes]) as projections:
            for total in (1, 2):
                for each in (a, b, c, d):
                    await each.add(1)
                    await each.note(f"note {total}")
                assert await rows(projections, Totals) == [(id, total) for id in "abcd"]
        # The table misses some states, and the deletion of c.
        await a.add(5)
        await a.note("new")
        await b.close()
        await c.close()
        await c.add(4)
        await d.replace(2_000)
        for id in "abcd":
            await until(partial(trimmed, system, id))
        for place in (url, f"sqlite:///{tmp_path}/rebuilt.db"):
            async with Projections(system, place, [Totals, Notes]) as projections:
                assert await rows(projections, Totals) == [("a", 7), ("c", 4)]
                assert await rows(projections, Notes) == [("a", "new"), ("a", "note 1"), ("a", "note 2")]
                for table in (Totals, Notes):
                    assert await verify_table(system.store, projections.engine, table, lambda *_: None) == (4, 0, [])


@pytest.mark.asyncio
async def test_a_later_state_resolves_a_dead_letter(tmp_path, no_delay):
    url = f"sqlite:///{tmp_path}/tables.db"
    async with ActorSystem("memory://", shards=1, operations="") as system:
        async with Projections(system, url, [Totals]) as projections:
            await system.get(Counter, "a").add(13)
            assert await rows(projections, Totals) == []
            await system.get(Counter, "a").add(1)
            await until(lambda: trimmed(system, "a"))
        with capture_logs() as logs:
            async with Projections(system, url, [Totals]) as projections:
                assert await until(lambda: rows(projections, Totals)) == [("a", 14)]
        assert [each for each in logs if each["log_level"] == "error"] == []


@pytest.mark.thorough
def test_whatever_needs_every_state_is_refused():
    with pytest.raises(DeclarationError, match="row for each version"):

        class Versions(Table):
            id: str = key()
            version: int = key(int)

            @on(Count)
            def stored(self, state: Count) -> None: ...

    with pytest.raises(DeclarationError, match="when="):

        class Filtered(Table):
            id: str = key()

            @on(Count, when=lambda state: state.total > 0)
            def stored(self, state: Count) -> None: ...

    with pytest.raises(DeclarationError, match="only one method"):

        class Remembering(Table):
            id: str = key()

            @on(Count)
            def stored(self, state: Count) -> None: ...

            @on(Deleted)
            def deleted(self, event: Deleted) -> None: ...

    with pytest.raises(DeclarationError, match="replace=True"):

        class Adding(Table):
            id: str = key()
            text: str = child_key()

            @on(Count, child=lambda state: state.notes[-1])
            def stored(self, state: Count) -> None: ...

    with pytest.raises(DeclarationError, match="only a Table"):

        class Sink(AtLeastOnce, name="sink"):
            @on(Count)
            async def stored(self, state: Count) -> None: ...
