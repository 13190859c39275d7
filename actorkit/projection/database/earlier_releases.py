"""Converts what releases up to 0.11.0 have stored about a version: marks such as ``!built`` in the column ``events``.

A process of 0.11.0 may run the version beside this release, or after a rollback. It reads and writes only the marks,
and this release only the record. So the marks stay, and are converted again whenever they have changed.
"""

from collections import defaultdict
from collections.abc import Sequence
from hashlib import blake2b

from actorkit.projection.database.versions import Lease, Loss, Phase, Version


def digest_of_events(events: Sequence[str]) -> str:
    return blake2b(ascii(sorted(events)).encode(), digest_size=8).hexdigest()


def convert(version: Version, events: Sequence[str]) -> None:
    """Adds what ``events`` say to a record."""
    marks: dict[str, list[str]] = defaultdict(list)
    for each in events:
        if each.startswith("!"):
            kind, _, value = each.replace("!skipped:!", "!").removeprefix("!").partition(":")
            marks[kind].append(value)
    if _has_run(events):
        version.handled = {each for each in events if not each.startswith("!")} | set(marks["handles"])
    version.skipped.update(marks["skipped"])
    version.lists_skipped |= "lists-skipped" in marks
    version.is_built = "built" in marks or version.phase is Phase.COMPLETE
    version.is_shown_by_node = "shown-by-node" in marks
    version.is_rolled_back = "rolled-back" in marks
    version.keeps_rows |= "keeps-rows" in marks
    version.is_table |= "is-table" in marks or "value" in marks
    version.has_retention |= "expires" in marks
    version.has_keep |= "outlives" in marks
    version.has_copied_rows |= version.tables == [version.name] and ("keeps-rows" in marks or "outlives" in marks)
    for value in marks["declared"]:
        version.declared = int(value)
    for value in marks["replaces"]:
        version.replaces = int(value)
    for value in marks["database"]:
        version.database = value
    for value in marks["cause"]:
        version.cause = value
    for value in marks["children-of"]:
        version.parent_key = value
    for value in marks["lost"]:
        version.loss |= _loss_in(value)
    for value in marks["accepted"]:
        version.accepted |= _loss_in(value)
        version.lacks_events |= bool(version.accepted.positions)
    for value in marks["runs"]:
        process, _, until_s = value.partition(":")
        version.leases[process] = Lease(0, float(until_s), is_node=False)
    for value in marks["value"]:
        digest, _, label = value.partition(":")
        version.code.values.setdefault(label, set()).add(digest)
    seen: set[str] = set()
    for value in marks["code"]:
        key, _, digest = value.rpartition(":")
        python, _, handler = key.partition(":")
        known = digest
        # Release 0.5.0 has hashed bytecode, and its marks lack the "s".
        if python.startswith("s"):
            known = version.code.digests.setdefault(handler, {}).setdefault(python.removeprefix("s"), digest)
        if key in seen or known != digest:
            version.code.mixed.add(handler)
        seen.add(key)


def shared_events(version: Version, events: Sequence[str]) -> list[str]:
    """Returns the column ``events`` to store. A process of 0.11.0 leaves the events in it to the one that has them.

    A version that no earlier release has run lists none. That release would take it for a table that deletes its rows.
    """
    shared = {each for each in events if each.startswith("!") and not each.startswith(("!handles:", "!shown-by-node"))}
    if _has_run(events):
        shared |= version.handled
    if version.is_shown_by_node:
        shared.add("!shown-by-node")  # A node of 0.11.0 that returns then takes the views back.
    return sorted(shared)


def _has_run(events: Sequence[str]) -> bool:
    return any(each.startswith("!database:") or not each.startswith("!") for each in events)


def _loss_in(text: str) -> Loss:
    time_s, *pairs = text.split()
    positions = [each.split(":") for each in pairs]
    return Loss(float(time_s), {int(shard): int(position) for shard, position in positions})
