"""Schedules start workflow runs at the times of a cron expression.

``dialects`` reads cron lines, ``cron`` computes the ticks, and ``schedule`` is the entity that starts the runs.
``declared`` applies the schedules that a program passes to ``ActorSystem``, by the rules in ``agreement``. ``listing``
reads schedules from the journal.
"""

from actorkit.schedules.cron import Cron, SchedulePlan
from actorkit.schedules.listing import list_schedules, read_schedule
from actorkit.schedules.schedule import Schedule
from actorkit.schedules.timetable import ScheduleStatus

__all__ = ["Cron", "Schedule", "SchedulePlan", "ScheduleStatus", "list_schedules", "read_schedule"]
