"""Steps that run in a transaction of your own database, and take effect exactly once.

A step's outcome is stored under its step key, in the transaction that has its effects. A repeated attempt finds it.
"""

# Start with ``once``, the protocol of one attempt. ``table`` has the SQL, and ``places`` finds the table. ``base``
# connects them to a step, and removes old rows. ``faults`` classifies errors. ``with_sqlalchemy``, its ``sessions``
# and ``with_django`` import their libraries when a step first runs.

from actorkit.sql.table import CREATE_STATEMENTS
from actorkit.sql.with_django import DjangoTransaction
from actorkit.sql.with_sqlalchemy import AsyncTransaction, Transaction

__all__ = ["CREATE_STATEMENTS", "AsyncTransaction", "DjangoTransaction", "Transaction"]
