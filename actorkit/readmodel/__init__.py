"""The read model: the published values of all entities, replicated to the memory of every node.

Applications read it through a `View`, query it with conditions such as `before`, and follow it with `Changes`.
"""

from actorkit.readmodel.changes import Change, Changes
from actorkit.readmodel.conditions import Range, after, at_least, at_most, before, between
from actorkit.readmodel.index import Entry, Found
from actorkit.readmodel.view import Derived, View

__all__ = [
    "Change",
    "Changes",
    "Derived",
    "Entry",
    "Found",
    "Range",
    "View",
    "after",
    "at_least",
    "at_most",
    "before",
    "between",
]
