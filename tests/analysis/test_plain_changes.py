"""Which handlers plainly change the state, and so are watched in every call."""

import linecache
from collections import Counter, defaultdict, deque
from dataclasses import dataclass
from heapq import heappush
from typing import Annotated

import pytest
from pydantic import BaseModel

from actorkit import State, field
from actorkit.analysis.plain_changes import find_plain_change

pytestmark = [pytest.mark.thorough, pytest.mark.each_python]


@dataclass(frozen=True)
class Money:
    cents: int = 0

    def add(self, cents):
        return Money(self.cents + cents)


class Line(BaseModel):
    count: int = 0
    notes: list[str] = []


class Order(State):
    total: Money = Money()
    codes: Annotated[list[str], "sorted"] | None = None
    tags: set[str] = field(default_factory=set)
    lines: dict[str, Line] = field(default_factory=dict)
    recent: deque[Line] = field(default_factory=deque)
    groups: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    counts: Counter[str] = field(default_factory=Counter)
    _memo: dict[str, int] = field(default_factory=dict)


def change_in(body, folder):
    path = folder / "handler.py"
    path.write_text(f"def handler(self, key):\n    {body}\n")
    linecache.checkcache(str(path))
    namespace = {"heappush": heappush}
    exec(compile(path.read_text(), path, "exec"), namespace)
    return find_plain_change(namespace["handler"], Order)


@pytest.mark.parametrize(
    "body",
    [
        "self.state.total = key",
        "key, self.state.total = key",
        "self.state.codes += [key]",
        "self.state.codes.append(key)",
        "self.state.codes[:] = []",
        "self.state.tags.add(key)",
        "del self.state.lines[key]",
        "self.state.lines.setdefault(key, key)",
        "self.state.lines[key].count += 1",
        "self.state.lines.get(key).notes.sort()",
        "self.state.recent.popleft()",
        "self.state.groups[key].append(key)",
        "self.state.counts[key] += 1",
        "heappush(self.state.codes, key)",
        "state = self.state; line = state.lines[key]; line.count = 0",
        "if line := self.state.lines.get(key): line.count = 0",
        "for line in self.state.recent: line.count = 0",
        "for line in self.state.lines.values(): line.count = 0",
        "for _, line in self.state.lines.items(): line.count = 0",
    ],
)
def test_a_plain_change_is_found(body, tmp_path):
    found = change_in(body, tmp_path)
    assert found
    assert found in body


@pytest.mark.parametrize(
    "body",
    [
        "self.state.total.add(1)",
        "self.state._memo[key] = 1",
        "self.state._memo = {}",
        "self.state.lines[key]._seen = True",
        "self.state.groups[key]",
        "self.total = key",
        "key.codes.append(self.state.codes)",
        "heappush(key, self.state.codes)",
        "codes = self.state.codes[:]; codes.sort()",
        "codes = self.state.codes.copy(); codes.sort()",
        "codes = self.state.codes; codes = list(codes); codes.sort()",
        "count = self.state.counts[key]; count += 1",
    ],
)
def test_correct_code_is_not(body, tmp_path):
    assert change_in(body, tmp_path) == ""
