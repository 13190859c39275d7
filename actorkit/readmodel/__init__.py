"""The read model: the published values of all entities, replicated to the memory of every node.

Applications read it through a `View`, query it with conditions such as `before`, and follow it with `Changes`.
Contributors should start reading at ``read_model``, which connects the other modules.

Reading on one node:

- ``view``, ``query``, ``changes`` and ``conditions``: the public API.
- ``guards``: the checks before each read, and the turns of long reads.
- ``tables``: one map for each ``@published`` method, and the decoding of values from other nodes.
- ``lww_map``: the last-writer-wins map behind a view. ``value_versions`` decides which value is the last.
- ``index`` and ``ordered``: the indexes behind ``View.find``.
- ``search``, ``pages``, ``totals`` and ``live_pages``: the plans, cursors, sums and followers behind ``View.select``.
- ``long_pages``: finds a costly page in slices, while the view changes.
- ``change_log``: the order of changes behind ``View.changes``.

Replication between nodes:

- ``documents``: the replicated values of one shard, as a CRDT document with a single writer.
- ``yjs``: the pycrdt maps in which documents are copied. ``legacy`` serves members of release 0.4.0 and earlier.
- ``replica``: this node's values of one shard, and how deleted keys leave them.
- ``catalog``: the replicas of all shards, and how stale each may be.
- ``anti_entropy`` and ``messages``: the protocol that exchanges documents, without I/O.
- ``replicator``: runs that protocol with timers and remoting. ``flush_pace`` decides how often it pushes.

Recovery:

- ``positions``: records how much of each shard's log is published.
- ``catching_up``: decides what a shard's new owner must read from the journal.
- ``following``: has it read the views that another node's program lacks. ``followed_states`` is its cache.
- ``missing``: the values that cannot be computed or decoded.
- ``audit``: replaces values that this node would not compute. ``repair``: replays a type's entities for that.
- ``journal_reader``: replays entities to compute their published values.
- ``checkpoint_writer`` and ``checkpoint_loader``: store each shard's values, and load them in a cold start.
  ``checkpoint_rows`` has their stored form, and ``checkpoint_views`` selects the views that are safe to store.

Presence, whose entries are never stored:

- ``presence``: the public API.
- ``presence_state``: the protocol, without I/O.
- ``presence_host``: runs that protocol with a timer and remoting, and keeps the views.

``settings`` has ``ReadModelSettings``.
"""

from actorkit.readmodel.changes import Change, Changes
from actorkit.readmodel.conditions import ANY, Anything, OneOf, Range, after, at_least, at_most, before, between, one_of
from actorkit.readmodel.index import Entry, Found
from actorkit.readmodel.live_pages import LivePage
from actorkit.readmodel.pages import Page
from actorkit.readmodel.presence import Hold
from actorkit.readmodel.query import Query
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
