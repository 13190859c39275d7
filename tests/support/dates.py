"""Keeps tests on real time independent of the date."""

from datetime import UTC, datetime


def distant_yearly_cron() -> str:
    """Return a cron expression whose ticks are months away from today, so that none falls into a test."""
    month = (datetime.now(UTC).month + 5) % 12 + 1
    return f"0 0 1 {month} *"
