"""A command that sets enough reminders to block its node says so."""

from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from actorkit import Event, PersistentActor, State, applies, command

pytestmark = pytest.mark.thorough


class Rang(Event):
    pass


class Silence(State):
    @applies(Rang)
    def rang(self, event: Rang) -> None: ...


class AlarmClock(PersistentActor[Silence, Rang]):
    @command
    def set(self, count: int) -> None:
        for number in range(count):
            self.remind(str(number), self.set(0), after=timedelta(days=1))


async def test_a_command_with_over_10000_reminders_warns_once(actor_system):
    system = await actor_system(AlarmClock)
    with capture_logs() as logs:
        await system.get(AlarmClock, "few").set(100)
        await system.get(AlarmClock, "many").set(10_002)
    assert [each["entity"] for each in logs if each["event"] == "entity.many_reminders"] == ["AlarmClock/many"]
