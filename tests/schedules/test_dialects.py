"""Cron lines of other systems are read with their meaning, or the error shows our spelling."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import islice

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from actorkit import Cron
from actorkit.errors import ConfigurationError

pytestmark = pytest.mark.thorough

FRIDAY = datetime(2027, 1, 1, tzinfo=UTC)
DAYS = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"]


def ticks(cron, count, after=FRIDAY):
    return list(islice(cron.ticks(after), count))


@pytest.mark.parametrize(
    ("line", "ours"),
    [
        ("0 9 * * SAT-SUN", "0 9 * * SAT,SUN"),
        ("0 9 * * mon-sun", "0 9 * * MON,TUE,WED,THU,FRI,SAT,SUN"),
        ("0 9 * * 5-1", "0 9 * * FRI,SAT,SUN,MON"),
        ("0 9 * * 7-1", "0 9 * * SUN,MON"),
        ("0 9 * * Monday-Friday", "0 9 * * MON-FRI"),
        ("0 9 * Sept Tues,Thurs", "0 9 * SEP TUE,THU"),
        ("0 22-2 * * *", "0 22,23,0,1,2 * * *"),
        ("50-10/10 12,22-04/3 * NOV-FEB *", "50,0,10 12,22,1,4 * NOV,DEC,JAN,FEB *"),
        ("0 0 30-2 * *", "0 0 30,31,1,2 * *"),
        ("0 9 ? * MON", "0 9 * * MON"),
        ("0 0 12 * * ?", "0 0 12 * * *"),
        ("0 15 10 ? * MON-FRI", "0 15 10 * * MON-FRI"),
        ("0 15 10 ? * FRI#3", "0 15 10 * * FRI#3"),
        ("0 15 10 ? * FRIL", "0 15 10 * * 5L"),
        ("0 0/5 14,18 1/1 * ? *", "0 */5 14,18 1/1 * *"),
        ("0 15 10 ? * 2-6 *", "0 15 10 * * MON-FRI"),
        ("0 15 10 ? * 6L *", "0 15 10 * * 5L"),
        ("0 15 10 ? * L *", "0 15 10 * * SAT"),
        ("0 15 10 ? * 2/2 *", "0 15 10 * * MON,WED,FRI"),
        ("cron(0 12 * * ? *)", "0 12 * * *"),
        ("cron(0 18 ? * 1,7 *)", "0 18 * * SUN,SAT"),
        ("cron(0 9 ? * 2#1 *)", "0 9 * * MON#1"),
        ("cron(0 12 * * * *)", "0 12 * * *"),
        ("cron(0 0 12 * * ?)", "0 0 12 * * *"),
        ("0 12 * * ? *", "0 12 * * *"),
        ("0 8 ? * 2 *", "0 8 * * MON"),
        ("rate(5 minutes)", "@every 5m"),
        ("rate(1 day)", "@every 1d"),
        ("@every 1h 30m", "@every 1h30m"),
        ("@minutely", "* * * * *"),
        ("\ufeff0\u00a09\t* *  1\u20135\r\n", "0 9 * * 1-5"),
        ("'0 9 * * *'  # mornings", "0 9 * * *"),
        ("0 9, 17 * * *", "0 9,17 * * *"),
    ],
)
def test_a_line_is_translated(line, ours):
    assert Cron(line).expression == ours


@pytest.mark.parametrize("line", ["0 9 * * mon-fri", "@Daily", "0 0/5 * * * MON", "0 9 * * 0-7/2"])
def test_a_line_in_our_spelling_stays_as_it_is(line):
    assert Cron(line).expression == line


@pytest.mark.parametrize(
    ("line", "hints"),
    [
        ("0 15 10 ? * 2-6", ["'0 15 10 * * MON-FRI' if Sunday is 1", "'0 15 10 * * TUE-SAT' if Sunday is 0"]),
        ("0 9 ? * 1", ["'0 9 * * SUN' if Sunday is 1", "'0 9 * * MON' if Sunday is 0"]),
        ("0 0 9 * * 1 *", ["'0 0 9 * * SUN'", "'0 0 9 * * MON'"]),
        ("0 15 10 * * ? 2027", ["no year", "'0 15 10 * * *'"]),
        ("cron(15 10 ? * 6L 2027-2030)", ["no year", "'15 10 * * 5L'"]),
        ("0 12 * * * 2027", ["no year", "'0 12 * * *'"]),
        ("cron(0 9 1 * MON *)", ["both"]),
        ("cron(0 9 ? * 0 *)", ["1 to 7"]),
        ("0 0 9 15W * ?", ["nearest weekday"]),
        ("0 0 28-4/2 * *", ["List the days"]),
        ("H/15 * * * *", ["*/15"]),
        ("30 2 * * SAT-SUN root TOKEN=hunter2 /bin/backup", ["Cron('30 2 * * SAT,SUN')"]),
        ("61 2 * * * curl -u ann:hunter2 example.com", ["Bad minute"]),
        ("TOKEN=hunter2\n0 2 * * * backup", ["several lines"]),
        ("@daily backup hunter2", ["Cron('@daily')"]),
        ("@every 90m backup hunter2", ["Cron('@every 90m')"]),
        ("TZ=Asia/Tokyo\n0 2 * * *", ["zone='Asia/Tokyo'"]),
        ("CRON_TZ=Tokyo 0 2 * * *", ["IANA"]),
        ("# 0 2 * * *", ["invalid"]),
        ("@reboot", ["Start the run"]),
        ("at(2027-01-01T00:00:00)", ["single time"]),
        ("rate(1 week)", ["rate(5 minutes)"]),
        *((f"@every {each}", ["'@every 1h30m'"]) for each in ("", "0s", "500ms", "1.5s", "90", "1M", "9" * 99 + "d")),
    ],
)
def test_the_error_shows_what_to_write_and_not_the_command(line, hints):
    with pytest.raises(ConfigurationError) as raised:
        Cron(line)
    assert [hint for hint in hints if hint not in str(raised.value)] == []
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("prefix", ["CRON_TZ=Asia/Tokyo ", "TZ=Asia/Tokyo ", 'CRON_TZ="Asia/Tokyo"\n'])
def test_a_line_may_name_its_zone(prefix):
    assert Cron(f"{prefix}0 9 * * *") == Cron(f"{prefix}0 9 * * *", "Asia/Tokyo") == Cron("0 9 * * *", "Asia/Tokyo")
    with pytest.raises(ConfigurationError, match=r"Asia/Tokyo.*zone=.*UTC"):
        Cron(f"{prefix}0 9 * * *", "UTC")


def test_an_interval_keeps_its_length_across_midnight_and_clock_changes():
    after = datetime(2027, 10, 30, 22, 0, 1, tzinfo=UTC)
    expected = [datetime(2027, 10, 30, 22, 30, tzinfo=UTC) + n * timedelta(minutes=90) for n in range(4)]
    assert ticks(Cron("@every 90m", "Europe/Berlin"), 4, after) == ticks(Cron("@every 1.5h"), 4, after) == expected
    assert ticks(Cron("@every 90m"), 3, expected[0]) == expected[1:]


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 6), st.integers(0, 6), st.integers(1, 3), st.sampled_from(["names", "unix", "aws", "quartz"]))
def test_a_range_of_days_has_the_days_that_one_passes_from_its_first_to_its_last(first, last, step, form):
    passed = [first]
    while passed[-1] != last:
        passed.append((passed[-1] + 1) % 7)
    line = {
        "names": f"0 9 * * {DAYS[first]}-{DAYS[last]}/{step}",
        "unix": f"0 9 * * {first}-{last}/{step}",
        "aws": f"cron(0 9 ? * {first + 1}-{last + 1}/{step} *)",
        "quartz": f"0 0 9 ? * {first + 1}-{last + 1}/{step} *",
    }[form]
    assert {tick.isoweekday() % 7 for tick in ticks(Cron(line), 7)} == set(passed[::step])


@settings(max_examples=150, deadline=None)
@given(st.lists(st.lists(st.sampled_from([*"**??0127-/,#LW\u0663", "SUN", "DEC"]), min_size=1, max_size=3), max_size=8))
def test_any_line_is_refused_or_has_a_translation_that_reads_as_itself(fields):
    cron = None
    with suppress(ConfigurationError):
        cron = Cron(" ".join(map("".join, fields)))
    assert cron is None or Cron(cron.expression) == cron


@pytest.mark.parametrize(
    ("line", "readings"),
    [
        ("0 9 * * * 0", ["0 9 * * * SUN", "0 9 * * *"]),
        ("TZ=UTC 30 2 * * 1-5 0 # nightly", ["30 2 * * 1-5 SUN", "30 2 * * 1-5"]),
        ("* * * * * */10", ["* * * * * SUN", "*/10 * * * * *"]),
    ],
)
def test_seconds_in_the_last_field_are_refused_with_both_readings(line, readings):
    with pytest.raises(ConfigurationError) as raised:
        Cron(line)
    for reading in readings:
        assert repr(Cron(reading).expression) in str(raised.value)


def test_a_numbered_day_in_the_sixth_field_is_refused_only_if_the_line_has_another_meaning():
    for line in ("0 0 9 * * MON-FRI", "0 30 9 * * 1-5"):
        assert Cron(line).expression == line
    with pytest.raises(ConfigurationError, match="MON-FRI"):
        Cron("0 0 9 * * 1-5")
