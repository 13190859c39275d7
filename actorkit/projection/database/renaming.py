"""Lets a ``Projection`` name its tables by its declared version, whichever stored version it runs as.

After a rebuild, ``self.customers`` still is ``customer_1``, but the rows are in ``customer_2``. For a while, the same
handlers even fill both. The name may be in a kept statement, in SQL text or in the ORM's caches. So it is replaced in
the SQL that goes to the database.
"""

import re
from collections.abc import Mapping
from typing import Final

BOOKKEEPING: Final = "actorkit_bookkeeping"
"""The execution option of the connections on which actorkit names stored tables."""

_WORDS: Final = re.compile(r"""'[^']*'|--[^\n]*|/\*.*?\*/|"([^"]*)"|([\w$]+)""", re.DOTALL)


def with_tables(statement: str, names: Mapping[str, str]) -> str:
    """Replaces the identifiers in ``names``, and leaves strings and comments alone."""

    def replaced(found: re.Match[str]) -> str:
        name = found[1] or found[2]
        if name not in names:
            return found[0]
        return found[0].replace(name, names[name])

    if not any(name in statement for name in names):
        return statement
    return _WORDS.sub(replaced, statement)
