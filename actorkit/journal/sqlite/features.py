"""Marks a SQLite journal as using a feature. See ``actorkit.journal.features``."""

from __future__ import annotations

import sqlite3

from actorkit.journal.features import FEATURES_OFFSET, Heartbeats, check_stopped, meta_name
from actorkit.journal.protocols import Feature

__all__ = ["mark"]


def mark(db: sqlite3.Connection, feature: Feature, stopped: Heartbeats) -> None:
    check_stopped(feature, db.execute("SELECT member, beats, record FROM member").fetchall(), stopped)
    db.execute("INSERT OR IGNORE INTO meta VALUES (?, 1)", (meta_name(feature),))
    db.execute("UPDATE meta SET value = value + ?1 WHERE name = 'schema' AND value < ?1", (FEATURES_OFFSET,))
