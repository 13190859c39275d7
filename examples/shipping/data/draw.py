"""Draws flights.csv from the flights of January 2008. README.md describes the source and the selection."""

import csv
import gzip
import sys
from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final

_HAWAII: Final = {"HNL", "ITO", "KOA", "LIH", "OGG"}
_MONTH: Final = datetime.fromisoformat("2008-01-01")
_DAYS: Final = (8, 9, 10)


def _minutes(hhmm: str) -> int:
    return int(hhmm) // 100 * 60 + int(hhmm) % 100


def draw(rows: Iterable[dict[str, str]]) -> list[tuple[str, ...]]:
    """Returns the completed flights of the aircraft that stayed in Hawaii, in order of departure."""
    chosen = [row for row in rows if int(row["dayOfMonth"]) in _DAYS and row["tailNum"]]
    left_hawaii = {row["tailNum"] for row in chosen if not {row["origin"], row["destination"]} <= _HAWAII}
    flights: list[tuple[str, ...]] = []
    for row in chosen:
        if row["tailNum"] in left_hawaii or not row["actualElapsedTime"]:
            continue
        # The day is that of the scheduled departure, and a delay can cross midnight.
        scheduled = _minutes(row["crsDepTime"])
        delay = (_minutes(row["depTime"]) - scheduled + 120) % 1440 - 120
        departs = _MONTH + timedelta(days=int(row["dayOfMonth"]) - 1, minutes=scheduled + delay)
        flights.append(
            (f"{departs:%Y-%m-%dT%H:%M}", row["actualElapsedTime"], row["tailNum"], row["origin"], row["destination"])
        )
    return sorted(flights)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("Usage: python -m examples.shipping.data.draw FLIGHTS.csv.gz > flights.csv")
    with gzip.open(sys.argv[1], "rt", encoding="utf-8-sig", newline="") as source:
        sample = draw(csv.DictReader(source))
    header = ("departs", "minutes", "ship", "origin", "destination")
    csv.writer(sys.stdout, lineterminator="\n").writerows([header, *sample])
