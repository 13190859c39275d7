"""Which handlers plainly change the state, and so are watched in every call."""

import linecache
from collections import Counter, defaultdict, deque
from dataclasses import dataclass
from heapq import heappush
from typing import Annotated, Any, Generic, TypeAliasType, TypedDict, TypeVar

import pytest
from pydantic import BaseModel

from actorkit import State, field
from actorkit.persistence.user_code.plain_changes import find_plain_change

pytestmark = pytest.mark.thorough


@dataclass(frozen=True)
class Money:
    cents: int = 0

    def add(self, cents):
        return Money(self.cents + cents)


Tree = TypeAliasType("Tree", "dict[str, Tree]")


class Line(BaseModel):
    tree: Tree = {}
    count: int = 0
    notes: list[str] = []


T = TypeVar("T")


@dataclass
class Box(Generic[T]):
    content: T


class Address(TypedDict):
    streets: list[str]


class Order(State):
    box: Box[Line] | None = None
    address: Address | None = None
    sent: tuple[Line, ...] = ()
    title: str | list[str] = ""
    extra: dict[str, Any] = field(default_factory=dict)
    total: Money = Money()
    codes: Annotated[list[str], "sorted"] | None = None
    tags: set[str] = field(default_factory=set)
    lines: dict[str, Line] = field(default_factory=dict)
    recent: deque[Line] = field(default_factory=deque)
    groups: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    counts: Counter[str] = field(default_factory=Counter)
    _memo: dict[str, int] = field(default_factory=dict)


def change_in(body, folder, actor="self"):
    path = folder / "handler.py"
    path.write_text(f"def handler({actor}, key):\n    {body}\n")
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
        "codes = self.state.codes; codes += [key]",
        "tags = self.state.tags; tags |= {key}",
        "codes = self.state.codes or []; codes.append(key)",
        "one, other = self.state.lines[key], key; one.count -= 1",
        "line = self.state.recent[0]; line = self.state.recent[1]; line.count = 0",
        "line = self.state.recent[0]; sum(line for line in key); line.count = 0",
        "line = None\n    for each in self.state.recent: line = each\n    line.count = 0",
        "for _, line in enumerate(self.state.recent): line.count = 0",
        "for _, line in sorted(self.state.lines.items()): line.count = 0",
        "for line in self.state.sent[1:]: line.count = 0",
        "line = next((each for each in self.state.recent if each.count), None); line.count = 0",
        "min(self.state.recent, key=key).count = 0",
        "[line.notes.clear() for line in self.state.recent]",
        "self.state.lines[key].tree[key][key] = {}",
        "self.state.box.content.count = 0",
        "self.state.address['streets'].append(key)",
        "self.state.extra[key][key][key] = 1",
    ],
)
def test_a_plain_change_is_found(body, tmp_path):
    found = change_in(body, tmp_path)
    assert found
    assert found in body


def test_self_may_have_another_name(tmp_path):
    assert change_in("this.state.total = key", tmp_path, actor="this") == "this.state.total"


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
        "title = self.state.title; title += key",
        "sent = self.state.sent; sent += key",
        "codes = sorted(self.state.codes); codes += [key]",
        "codes = []\n    if key: codes = self.state.codes\n    else: codes.append(key)",
        "codes = self.state.codes\n    if key: codes = key\n    if key: codes.sort()",
        "codes = self.state.codes; key(lambda codes: codes.sort())",
        "codes = self.state.codes\n    match key:\n        case [codes]: codes.sort()",
        "lines = list(self.state.recent); lines[0] = key; lines[0].count = 0",
        "lines = list(self.state.recent); lines.append(key); lines[-1].count = 0",
        "for line in [each.model_copy() for each in self.state.recent]: line.count = 0",
        "self.state.extra[key].add(1)",
        "class Draft:\n        def clear(self): self.state.total = 0",
    ],
)
def test_correct_code_is_not(body, tmp_path):
    assert change_in(body, tmp_path) == ""
