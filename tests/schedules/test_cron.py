"""Ticks of cron expressions, against a clock that is read every quarter of an hour."""

import os
import subprocess
import sys
from dataclasses import make_dataclass
from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel

from actorkit import Cron, Run, workflow
from actorkit.errors import ConfigurationError
from actorkit.schedules.cron import newest_ticks

QUARTER = timedelta(minutes=15)
CHANGES = [
    ("Europe/Berlin", "2027-03-28"),
    ("Europe/Berlin", "2027-10-31"),
    ("America/New_York", "2027-03-14"),
    ("America/New_York", "2027-11-07"),
    ("America/Santiago", "2027-04-04"),  # at midnight
    ("America/Santiago", "2027-09-05"),
    ("America/Havana", "2027-11-07"),
    ("Australia/Lord_Howe", "2027-04-04"),  # by half an hour
    ("Australia/Lord_Howe", "2027-10-03"),
    ("Pacific/Chatham", "2027-09-26"),
    ("Asia/Kathmandu", "2027-01-01"),
]


def utc(text):
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


def expected_ticks(minutes, hours, zone, after, until):
    """With a wildcard, every matching reading of the clock is a tick. A fixed time is one tick a day: its first
    reading, or the end of the gap if the clock skips it."""

    def matches(local):
        return (minutes is None or local.minute in minutes) and (hours is None or local.hour in hours)

    at = after.replace(hour=0, minute=0, second=0, microsecond=0) - timedelta(days=1)
    latest = at.astimezone(zone).replace(tzinfo=None)
    while (at := at + QUARTER) <= until:
        local = at.astimezone(zone).replace(tzinfo=None)
        is_new = False
        while latest < local:
            latest += QUARTER
            is_new |= matches(latest)
        if at > after and (matches(local) if None in (minutes, hours) else is_new):
            yield at


@pytest.mark.thorough
@settings(max_examples=30, deadline=None)
@example(("Australia/Lord_Howe", "2027-04-04"), None, {0}, -511, 1)
@given(
    st.sampled_from(CHANGES),
    st.none() | st.sets(st.sampled_from([0, 15, 30, 45]), min_size=1),
    st.none() | st.sets(st.sampled_from([0, 1, 2, 3, 4, 12, 23]), min_size=1),
    st.integers(-30 * 60, 10 * 60),
    st.integers(1, 5),
)
def test_ticks_around_clock_changes(change, minutes, hours, offset_min, count):
    zone, day = change
    fields = ",".join(map(str, minutes)) if minutes else "*/15", ",".join(map(str, hours)) if hours else "*"
    cron = Cron(f"{fields[0]} {fields[1]} * * *", zone)
    after = utc(day) + timedelta(minutes=offset_min)
    until = after + timedelta(days=2)
    expected = list(expected_ticks(minutes, hours, ZoneInfo(zone), after, until))
    assert list(takewhile(lambda tick: tick <= until, cron.ticks(after))) == expected
    # A schedule computes each tick from the one before.
    assert [next(cron.ticks(tick)) for tick in expected[:-1]] == expected[1:]
    assert newest_ticks(cron.expression, zone, expected[0], until, count) == expected[-count:]


@pytest.mark.parametrize("expression", ["30 2 * * *", "0 30 2 * * *"])
def test_a_nightly_job_runs_once_in_both_nights_of_a_clock_change(expression):
    nightly = Cron(expression, "Europe/Berlin")
    assert list(islice(nightly.ticks(utc("2027-03-27T12:00")), 2)) == [utc("2027-03-28T01:00"), utc("2027-03-29T00:30")]
    assert list(islice(nightly.ticks(utc("2027-10-30T12:00")), 2)) == [utc("2027-10-31T00:30"), utc("2027-11-01T01:30")]
    assert next(nightly.ticks(utc("2027-10-31T01:10"))) == utc("2027-11-01T01:30")


@pytest.mark.parametrize(
    ("expression", "tick"),
    [
        ("@weekly", "2027-01-03"),
        ("0 0 29 2 *", "2028-02-29"),
        ("0 0 L 2 *", "2027-02-28"),
        ("0 9 * * mon#2", "2027-01-11T09:00"),
        ("0 0 * * 7", "2027-01-03"),
        ("0 0 20 * MON", "2027-01-04"),
        ("\t*/20  * * * * *\r\n", "2027-01-01T00:00:20"),
    ],
)
def test_forms_of_expressions(expression, tick):
    assert next(Cron(expression).ticks(utc("2027-01-01"))) == utc(tick)


def test_the_newest_ticks_after_years_are_found_without_counting_them_all():
    now = utc("2037-01-01")
    assert newest_ticks("* * * * * *", "UTC", utc("2027-01-01"), now, 2) == [now - timedelta(seconds=1), now]


@pytest.mark.parametrize(
    "arguments",
    [
        *({"expression": each} for each in ("", "* * *", "61 * * * *", "0 0 30 2 *", "*/0 * * * *", "@reboot", None)),
        *({"expression": each} for each in ("0 0 */31 2 1#2", "0 0 * * 1#2/2", "? 0 * * *", "0 0 * * 1,5L/2")),
        *({"zone": each} for each in ("Berlin", "", "../x", "Europe", "localtime", "+02:00", UTC)),
        {"overlap": "replace"},
        {"catch_up": -1},
        {"catch_up": True},
        {"catch_up": 2},
        {"catch_up": 1001, "overlap": "allow"},
    ],
)
def test_invalid_declarations_fail_at_once(arguments):
    with pytest.raises(ConfigurationError):
        Cron(**{"expression": "@daily", **arguments})


@workflow
async def cron_tagged(run: Run, tick: datetime, tags: set[str]) -> None: ...


@workflow
async def cron_tickless(run: Run, region: str = "eu") -> None: ...


def test_arguments_that_do_not_fit_fail_at_once():
    for what, *args in [(cron_tagged,), (cron_tagged, 3), (cron_tickless,), (print,), (cron_tagged, {"x" * 300_000})]:
        with pytest.raises(TypeError):
            Cron("@daily").runs(what, *args)


class ByMail(BaseModel):
    to: str


class ByChat(BaseModel):
    to: str


@workflow
async def cron_notify(run: Run, tick: datetime, how: ByMail | ByChat) -> None: ...


def test_another_member_of_a_union_is_another_plan():
    mail, same, chat = (Cron("@daily").runs(cron_notify, how(to="ann")) for how in (ByMail, ByMail, ByChat))
    assert mail.digest == same.digest != chat.digest


def test_a_release_that_changes_the_default_of_a_field_changes_the_plan():
    def plan(rows):
        options = make_dataclass("Options", [("rows", int, rows)])

        async def cron_export(run, tick, options): ...

        cron_export.__annotations__ = {"run": Run, "tick": datetime, "options": options, "return": None}
        return Cron("@daily").runs(workflow(cron_export), options())

    assert plan(10).digest == plan(10).digest != plan(20).digest


def digest():
    return Cron("@daily").runs(cron_tagged, set("abcdefgh")).digest.hex()


@pytest.mark.slow
def test_nodes_agree_on_a_plan_whose_arguments_have_no_order():
    code = "from tests.schedules.test_cron import digest; print(digest())"
    environment = {**os.environ, "PYTHONHASHSEED": "7"}
    assert subprocess.check_output([sys.executable, "-c", code], env=environment, text=True).strip() == digest()
