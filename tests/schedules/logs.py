"""A scheduled workflow that records its ticks in an entity."""

import asyncio
from datetime import datetime

from actorkit import Event, PersistentActor, Run, State, applies, command, field, query, workflow


class SchedNoted(Event):
    line: tuple[str, int]


class SchedLogState(State):
    lines: list[tuple[str, int]] = field(default_factory=list[tuple[str, int]])

    @applies(SchedNoted)
    def note(self, event: SchedNoted) -> None:
        self.lines.append(event.line)


class SchedLog(PersistentActor[SchedLogState, SchedNoted]):
    @command
    def note(self, what: str, second: int) -> None:
        self.emit(SchedNoted((what, second)))

    @query
    def lines(self) -> list[tuple[str, int]]:
        return self.state.lines


@workflow
async def sched_logged(run: Run, tick: datetime, log: str, label: str = "begin", lasts_s: float = 0) -> None:
    await run.get(SchedLog, log).note(label, int(tick.timestamp()))
    if lasts_s:
        await asyncio.sleep(lasts_s)
        await run.get(SchedLog, log).note("end", int(tick.timestamp()))


async def lines_once_there_are(cluster, log, count):
    async with asyncio.timeout(300):
        while len(lines := await cluster.surely(cluster.get(SchedLog, log).lines)) < count:
            await asyncio.sleep(1)
    return lines
