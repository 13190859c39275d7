"""The entity, the table and the clock that the tests of deletion and retention share."""

from datetime import timedelta

from actorkit import Event, PersistentActor, Rejected, State, applies, command, field, published, query
from actorkit.clock import SystemClock
from actorkit.journal.tools.survey import survey
from actorkit.projection import Table, key, on
from actorkit.testing.checkers import read_contents
from tests.checkers.journal_audit import audit_journal
from tests.support.waiting import until


class Noted(Event, name="retention.noted"):
    text: str


class Notes(State):
    texts: list[str] = field(default_factory=list)

    @applies(Noted)
    def noted(self, event: Noted) -> None:
        self.texts.append(event.text)


class Notebook(PersistentActor[Notes, Noted], name="retention.notebook"):
    @command
    def note(self, text: str, times: int = 1) -> int:
        self.emit(*[Noted(text)] * times)
        return len(self.state.texts)

    @command
    def note_later(self, text: str, after_s: float) -> None:
        self.remind(text, self.note(text), after=timedelta(seconds=after_s))

    @command
    def close(self, *, then: str = "", tell: str = "", regret: bool = False) -> None:
        if tell:
            self.send(self.get(Notebook, tell).note("farewell"))
        self.remind("dropped", self.note("dropped"), after=timedelta(seconds=1))
        self.delete()
        if regret:
            raise Rejected("on second thoughts, no")
        if then:
            self.emit(Noted(then))
            self.remind("kept", self.note("kept"), after=timedelta(hours=1))

    @command
    def close_later(self, after_s: float) -> None:
        self.remind("close", self.close(), after=timedelta(seconds=after_s))

    @query
    def read(self) -> list[str]:
        return self.state.texts

    @published
    def size(self) -> int:
        return len(self.state.texts)


class Sizes(Table, name="retention_sizes"):
    notebook: str = key()
    notes: int = 0

    @on(Noted)
    def noted(self, event: Noted) -> None:
        self.notes += 1


class MovableClock(SystemClock):
    """Real time, whose wall clock a test can move forward."""

    ahead_us = 0

    def wall_us(self):
        return super().wall_us() + self.ahead_us

    def skip(self, **duration):
        self.ahead_us += timedelta(**duration) // timedelta(microseconds=1)


async def stable_contents(store):
    """Read the whole store until two reads agree, because a running node may write or remove records meanwhile."""
    earlier = None

    async def if_unchanged():
        nonlocal earlier
        contents = await read_contents(store)
        is_unchanged = contents == earlier
        earlier = contents
        return is_unchanged and contents

    return await until(if_unchanged, "the journal stops changing")


async def faults_of(store, *, keys_window_us=None):
    """What `actorkit journal verify` and the simulator's audit find."""
    faults = (await survey(store, lambda *_: None)).faults
    return faults + audit_journal(await stable_contents(store), keys_window_us=keys_window_us)


async def size_of(store):
    """The number of rows that the journal has for records, gaps, origins, snapshots and runs."""
    contents = await stable_contents(store)
    snapshots = sum(map(len, contents.snapshots.values()))
    origins = sum(record.type.startswith("actorkit.") for record in contents.records())
    return len(contents.records()) + len(contents.gaps) + origins + snapshots + sum((await store.count_runs()).values())
