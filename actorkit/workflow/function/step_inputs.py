"""Checks on replay that a step without declared arguments, such as a closure or an LLM request, has the same inputs.

A ``Request`` has two kinds of hashes:

- The hashes of its *subjects* leave out what may differ on replay, such as timestamps, generated ids and an agent's
  instructions. If a subject is replaced by another value, the replay does not match.
- Its *exact* hash leaves nothing out, so it may differ on replay. But if the history has that hash for another step,
  the two steps have changed places, and the replay does not match.

The hashes of subjects are stored, so what they cover must never change. Does no I/O.
"""

from __future__ import annotations

import dataclasses
import enum
import json
import re
from collections import Counter
from collections.abc import Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from hashlib import blake2b
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

from actorkit.workflow.function.variables import Memory, class_of
from actorkit.workflow.model.outcomes import Request, StepOutcome

_GENERATED: Final = re.compile(
    r"[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}"
    r"|\d{4}-\d\d-\d\d[T ]\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d:\d\d)?",
    re.ASCII,
)
_EPOCH_MIN_S: Final = 1e9
_DEPTH_MAX: Final = 50
VALUES_MAX: Final = 1_000
"""A replay does not compare a captured variable that holds more than this many values.

Otherwise a loop over a large collection would hash the whole collection in each step.
"""


def request_of(
    memory: Memory, subjects: Iterable[object], others: Iterable[object] = (), *, values_max: int = VALUES_MAX
) -> Request:
    """Return the hashes of a step's inputs: ``subjects`` must be the same on replay, and ``others`` may differ.

    A subject that holds more than ``values_max`` values is not compared.
    """
    subjects = list(subjects)
    exact = [fingerprint(memory, each, exact=True, values_max=values_max) for each in subjects]
    exact += [fingerprint(memory, each, exact=True) for each in others]
    digests = tuple(fingerprint(memory, each, values_max=values_max) for each in subjects)
    return Request(digests, blake2b(b"".join(exact), digest_size=8).digest())


def fingerprint(
    memory: Memory, value: object, *, exact: bool = False, values_max: int = VALUES_MAX, if_too_large: object = None
) -> bytes:
    """Return a hash of the data in any value. It is the same in every process and on every version of Python.

    Unless ``exact`` is set, the hash ignores timestamps and UUIDs (also within text), durations, and floats that look
    like measurements.
    """
    try:
        plain = _Reducer(memory, exact, values_max).plain(value, ())
    except OverflowError:
        plain = if_too_large
    return blake2b(json.dumps(plain).encode(), digest_size=8).digest()


class _Reducer:
    """Turns a value into JSON data for hashing. Raises ``OverflowError`` if the value is too large to compare."""

    def __init__(self, memory: Memory, exact: bool, values_max: int) -> None:
        self._memory = memory
        self._exact = exact
        self._left = values_max

    def plain(self, value: Any, within: tuple[int, ...]) -> object:
        self._left -= 1
        if self._left < 0:
            raise OverflowError
        if id(value) in within or len(within) > _DEPTH_MAX:
            return None
        contents = self._memory.contents(value)
        if contents is None:
            return self._atom(value)
        if len(contents) > self._left:
            raise OverflowError
        within += (id(value),)
        if isinstance(contents, list):
            return [self.plain(each, within) for each in contents]
        parts: Iterable[object] = contents
        if isinstance(contents, dict):
            defaults = None if isinstance(value, dict) else _defaults(value.__class__)
            # A field that a deploy adds with a default changes nothing.
            parts = [
                [k, each] for k, each in contents.items() if defaults is None or not _is_usual(each, defaults.get(k))
            ]
        return sorted([self.plain(each, within) for each in parts], key=json.dumps)

    def _atom(self, value: Any) -> object:
        cls = class_of(value)
        if issubclass(cls, enum.Enum):
            return self._atom(value.value) or value.name
        if issubclass(cls, (str, PurePath)):
            return str(value) if self._exact else _GENERATED.sub("*", str(value))
        if issubclass(cls, bytes):
            data = value if self._exact or not value.isascii() else _GENERATED.sub("*", value.decode()).encode()
            return blake2b(data, digest_size=16).hexdigest()
        if issubclass(cls, int):
            return hex(value)
        if issubclass(cls, float):
            is_measured = abs(value) >= _EPOCH_MIN_S or round(value, 3) != value
            if is_measured and not self._exact:
                return "*"
            return hex(int(value)) if value.is_integer() else float.hex(value)
        if issubclass(cls, (datetime, time, timedelta, UUID)):
            return str(value) if self._exact else "*"
        return str(value) if issubclass(cls, (date, Decimal)) else None


def _is_usual(value: Any, default: object) -> bool:
    cls = class_of(value)
    if cls in (list, tuple, dict, set):
        return not value
    return value is default or (cls is type(default) and cls in (str, int, float, Decimal) and value == default)


@lru_cache(maxsize=1024)
def _defaults(record: Any) -> dict[str, Any]:
    """Return the constant field defaults of a dataclass or similar class. Factories may have effects, so none runs."""
    if dataclasses.is_dataclass(record):
        return {field.name: field.default for field in dataclasses.fields(record)}
    if hasattr(record, "__struct_defaults__"):
        return dict(zip(record.__struct_fields__[::-1], record.__struct_defaults__[::-1], strict=False))
    if hasattr(record, "__attrs_attrs__"):
        return {field.name: field.default for field in record.__attrs_attrs__}
    return {name: field.default for name, field in getattr(record, "model_fields", {}).items()}


class Matcher:
    """Checks, during one replay, that each step without declared arguments has the same inputs as the first time.

    Such a step is a function passed to ``run.step``, or an LLM agent's model request or tool call. The run's history
    stores hashes of its inputs.
    """

    def __init__(self) -> None:
        self._asked: dict[tuple[str, bytes], str] = {}
        """Remembers the new inputs of steps that differ from the history, to detect steps that have changed places.

        It maps a step's name and exact hash to the key of the first such step.
        """
        self._stored: dict[tuple[str, bytes], str] = {}
        """Like ``_asked``, but with the hashes that the history has stored for those steps."""

    def difference(self, outcome: StepOutcome, asked: Request) -> str | None:
        """Describe how a step's inputs differ from those of its stored outcome, or return ``None`` if they match."""
        stored = outcome.request
        if stored is None or stored == asked:
            return None
        old, new = Counter(stored.subjects), Counter(asked.subjects)
        # To capture one more variable, or one fewer, is harmless.
        if old - new and new - old:
            return (
                f"{outcome.key} is called with other arguments than the first time (the values that a closure "
                "captures, or an agent's prompt, messages or tool call)"
            )
        if stored.exact == asked.exact:
            return None
        earlier = self._asked.get((outcome.name, stored.exact)) or self._stored.get((outcome.name, asked.exact))
        if earlier is not None:
            return f"{earlier} is called with other arguments than the first time, and has swapped with {outcome.key}"
        self._asked.setdefault((outcome.name, asked.exact), outcome.key)
        self._stored.setdefault((outcome.name, stored.exact), outcome.key)
        return None
