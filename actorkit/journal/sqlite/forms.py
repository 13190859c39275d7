"""Event schemas (table ``form``) and the application releases that wrote them, in SQLite."""

from __future__ import annotations

import sqlite3

__all__ = ["READ_FORMS", "READ_RELEASES", "enter_release", "forget_forms"]

READ_FORMS = "SELECT type, event, version, form, release FROM form"
READ_RELEASES = "SELECT digest, number FROM release"


def enter_release(db: sqlite3.Connection, digest: str) -> int:
    db.execute("INSERT OR IGNORE INTO release(digest) VALUES (?)", (digest,))
    number: int = db.execute("SELECT number FROM release WHERE digest = ?", (digest,)).fetchone()[0]
    return number


def forget_forms(db: sqlite3.Connection, type: str, event: str | None) -> int:
    return db.execute("DELETE FROM form WHERE type = ?1 AND (?2 IS NULL OR event = ?2)", (type, event)).rowcount
