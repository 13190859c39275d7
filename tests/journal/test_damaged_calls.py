"""A message or a reminder that has changed in the database is reported, and never takes effect."""

import sqlite3
from contextlib import closing
from datetime import timedelta

import msgspec
import pytest

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, query
from actorkit._node.admin.messages import rejected_messages
from tests.replication.kit import cli
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio


class Credited(Event):
    cents: int


class Credits(State):
    cents: int = 0

    @applies(Credited)
    def credited(self, event: Credited) -> None:
        self.cents += event.cents


class Payee(PersistentActor[Credits, Credited], name="damaged-payee"):
    is_open = False

    @command
    def promise(self, kind: str, cents: int) -> None:
        call = self.get(Payee, "ann").credit(cents)
        if kind == "message":
            self.send(call)
        else:
            self.remind(str(cents), call, after=timedelta(hours=1))

    @command
    def credit(self, cents: int) -> None:
        if not Payee.is_open:
            raise RuntimeError("not yet")
        self.emit(Credited(cents))

    @query
    def total(self) -> int:
        return self.state.cents


@pytest.mark.parametrize("kind", ["message", "reminder"])
@pytest.mark.parametrize(("sound", "damaged"), [(1000, 9000), ("credit", "credix")])
async def test_a_damaged_call_fails_verify_and_becomes_a_dead_letter(tmp_path, monkeypatch, kind, sound, damaged):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with ActorSystem(url, shards=1) as system:
        await system.get(Payee, "ann").promise(kind, 1000)
        await system.get(Payee, "ann").promise(kind, 7)
    assert (await cli("journal", "verify", url)).exit_code == 0

    with closing(sqlite3.connect(tmp_path / "journal.db")) as db, db:
        row, call = db.execute("SELECT row, call FROM owed ORDER BY number").fetchone()
        call = call.replace(msgspec.msgpack.encode(sound), msgspec.msgpack.encode(damaged), 1)
        db.execute("UPDATE owed SET call = ? WHERE row = ?", (call, row))
    result = await cli("journal", "verify", url)
    assert result.exit_code == 1
    assert "checksum" in result.output

    monkeypatch.setattr(Payee, "is_open", True)
    clock = MovableClock()
    clock.skip(hours=2)
    async with ActorSystem(url, clock=clock) as system:
        await until(lambda: system.store.read_rejected(after=0, limit=1))
        await until(system.get(Payee, "ann").total)
        assert await system.get(Payee, "ann").total() == 7
        (letter,) = [each async for each in rejected_messages(system.store)]
        assert "checksum" in letter.reason
