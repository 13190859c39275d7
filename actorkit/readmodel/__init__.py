"""The read model: the published values of all entities, replicated to the memory of every node.

Applications read it through a `View`, query it with conditions such as `before`, and follow it with `Changes`.
Contributors should start reading at ``read_model``, which connects the other modules.

- ``view``, ``query``, ``changes`` and ``conditions``: the public API. ``settings`` has ``ReadModelSettings``.
- ``presence``: the public API of entries that are never stored. ``presence_state`` is its protocol, without I/O, and
  ``presence_host`` runs that with a timer and remoting.

The subpackages. Each imports only those below it:

- ``recovery``: restores the values that are missing or wrong, and stores checkpoints for a cold start.
- ``replication``: exchanges values between nodes.
- ``replaying``: computes values from the journal.
- ``reading``: the map behind a view on one node, with its indexes and searches.
"""

from actorkit.readmodel.changes import Change, Changes
from actorkit.readmodel.conditions import ANY, Anything, OneOf, Range, after, at_least, at_most, before, between, one_of
from actorkit.readmodel.presence import Hold
from actorkit.readmodel.query import Query
from actorkit.readmodel.reading.index import Entry, Found
from actorkit.readmodel.reading.live_pages import LivePage
from actorkit.readmodel.reading.pages import Page
from actorkit.readmodel.view import Derived, View

__all__ = [
    "ANY",
    "Anything",
    "Change",
    "Changes",
    "Derived",
    "Entry",
    "Found",
    "Hold",
    "LivePage",
    "OneOf",
    "Page",
    "Query",
    "Range",
    "View",
    "after",
    "at_least",
    "at_most",
    "before",
    "between",
    "one_of",
]
