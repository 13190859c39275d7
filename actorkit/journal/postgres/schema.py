"""The tables and functions of a journal in PostgreSQL.

What must be decided together is a function of the server, so that it takes one round trip: a client that stood still
between two would keep its locks. A member that announces itself touches ``member`` alone, so that it never waits for an
append. Who takes several locks takes them in this order: ``meta``, members by name, leases and then shards by number.

A stream's number is the place in the logs of its first record, so that nobody has to be asked for one. Names, types and
keys are ``bytea``, since text cannot hold null characters, and sorts by the database's locale.

Only the receiver deletes messages, only the sender writes its lanes, each under the lock of its own shard. The one row
that both need is that of a lane that has become empty: the receiver deletes it unless the sender has it just then.
"""

from __future__ import annotations

import re
from typing import Final

from actorkit.journal.postgres import events, forms, gap_pages, inbox, members, outbox, removal, snapshots
from actorkit.journal.postgres.migrations import REVISIONS, STEPS

__all__ = ["FUNCTIONS", "NAMES", "TABLES"]

FUNCTIONS: Final = "".join(
    table.FUNCTIONS for table in (members, events, outbox, inbox, snapshots, forms, removal, gap_pages)
)
"""All server functions of this version. They are replaced after every migration."""

NAMES: Final = tuple(re.findall(r"CREATE (?:OR REPLACE )?(?:TABLE|FUNCTION) (\w+)", "".join(STEPS) + FUNCTIONS))
"""The names of all functions, and of the tables that every journal has."""

TABLES: Final = tuple(re.findall(r"CREATE TABLE (\w+)", "".join((*STEPS, *REVISIONS))))
"""The names of all tables, including those of revisions."""
