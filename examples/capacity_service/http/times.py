"""Times as clients write them: RFC 3339 with ``Z`` or any UTC offset, and up to nine decimals, which are cut to six."""

import re
from datetime import UTC, datetime, timedelta
from typing import Final

_TIME: Final = (
    r"[0-9]{4}-(?:0[1-9]|1[0-2])-(?:0[1-9]|[12][0-9]|3[01])"
    r"T(?:[01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](?:\.[0-9]{1,9})?"
    r"(?:Z|[+-](?:[01][0-9]|2[0-3]):[0-5][0-9])"
)
TIME_MAX_CHARS: Final = len("2026-01-31T12:00:00.000000000+01:00")
TIME_PATTERN: Final = rf"^{_TIME}\Z"
TIME_WORDS: Final = "a time such as 2026-01-31T12:00:00Z or 2026-01-31T13:00:00+01:00, with at most nine decimals"

_matches: Final = re.compile(_TIME).fullmatch
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)


def parse_time(text: str) -> datetime:
    """Returns the time in UTC. Raises ``ValueError`` for any other text, and for a day that does not exist."""
    if _matches(text) is None:
        raise ValueError(f"expected {TIME_WORDS}")
    try:
        return datetime.fromisoformat(text).astimezone(UTC)
    except ValueError:
        raise ValueError("expected a date and time that exist") from None
    except OverflowError:
        raise ValueError("expected a time that is within the years 1 to 9999 in UTC") from None


def restore_plus(text: str) -> str:
    """Repairs a time from a query string, where the ``+`` of an offset arrives as a space unless it was encoded."""
    return f"{text[:-6]}+{text[-5:]}" if text[-6:-5] == " " else text


def to_us(time: datetime) -> int:
    """Microseconds since 1970 UTC, exactly."""
    return (time - _EPOCH) // _MICROSECOND
