"""What the command line and the console log print of users' ids, reasons and states."""

import copy
import io
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog
from hypothesis import given
from hypothesis import strategies as st

from actorkit import ActorSystem, Event, PersistentActor, Rejected, State, applies, command, field, logs
from actorkit._node.admin.changes import changes
from actorkit._util.terminal import printable, printable_json
from tests.cli.kit import command as actorkit
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

HOSTILE = "a\x1b[2J\nb\x9b\u202e"
ESCAPED = r"a\x1b[2J\nb\x9b\u202e"


class Noted(Event):
    key: str


class Notes(State):
    count: int = 0
    keys: dict[str, int] = field(default_factory=dict)

    @applies(Noted)
    def noted(self, event: Noted) -> None:
        self.count += 1
        self.keys[event.key] = self.count


class Pad(PersistentActor[Notes, Noted], name="text-pad"):
    @command
    def note(self, keys: list[str]) -> None:
        self.emit(*map(Noted, keys))

    @command
    def complain(self) -> None:
        self.send(self.refuse({(1, 2): "a key that JSON cannot have"}))

    @command
    def refuse(self, grid: dict[tuple[int, int], str]) -> None:
        raise Rejected(self.entity_id)


@pytest.fixture(autouse=True)
def _default_logs() -> Iterator[None]:
    yield
    structlog.reset_defaults()


def is_safe(text: str) -> bool:
    return all(line.isprintable() for line in text.split("\n")) and "\nb" not in text.replace("\nby", "")


@pytest.mark.parametrize("text", ["Zürich", "東京 🎫", "zero\u200cwidth", r"C:\new", "a\u00a0b"])
def test_ordinary_text_is_printed_as_it_is(text: str) -> None:
    assert printable(text) == text


def test_control_characters_are_escaped() -> None:
    assert printable(HOSTILE) == ESCAPED
    assert printable("a\r\n\udcff", keep_newlines=True) == "a\\r\n\\udcff"
    assert printable_json(HOSTILE).isascii()
    assert json.loads(printable_json(HOSTILE)) == HOSTILE


async def test_commands_print_ids_and_reasons_as_text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "300")
    monkeypatch.setenv("ACTORKIT_JOURNAL", url := f"sqlite:///{tmp_path}/pads.db")
    async with ActorSystem(url) as system:
        await system.get(Pad, HOSTILE).note([HOSTILE])
        await system.get(Pad, HOSTILE).complain()
        await until(lambda: system.counters.messages_refused)
    assert (await actorkit("entities", "text-pad")).stdout == f"{ESCAPED}\n"
    assert json.loads((await actorkit("entities", "text-pad", "--json")).stdout) == HOSTILE
    for arguments in (["messages", "list"], ["history", f"text-pad/{HOSTILE}"]):
        shown = (await actorkit(*arguments)).stdout
        assert ESCAPED in shown
        assert is_safe(shown)
    assert "\x9b" not in (await actorkit("history", f"none/{HOSTILE}")).stderr


def test_the_console_log_prints_values_and_exceptions_as_text() -> None:
    class Raw:
        def __repr__(self) -> str:
            return HOSTILE

    logs.configure(stream=(stream := io.StringIO()))
    logs.logger().info(HOSTILE, entity="pad/\x1b[2J", reason=HOSTILE, raw=Raw(), plain="two words")
    [line] = stream.getvalue().splitlines()
    assert line.count(ESCAPED) == 3
    assert line.endswith(rf"entity='pad/\x1b[2J' plain='two words' raw={ESCAPED} reason='{ESCAPED}'")
    logs.logger().error("failed", exc_info=ValueError(HOSTILE))
    assert "    ValueError: a\\x1b[2J\n    b\\x9b" in stream.getvalue()
    assert is_safe(stream.getvalue())


class OnlyWrites:
    """As Celery's replacement for stderr, without even ``isatty`` and ``flush``."""

    text = ""

    def write(self, text: str) -> None:
        self.text += text


class NoDescriptor(OnlyWrites):
    def fileno(self) -> int:
        return -1


def closed() -> io.StringIO:
    (stream := io.StringIO()).close()
    return stream


@pytest.mark.parametrize("make", [OnlyWrites, NoDescriptor, closed, lambda: None])
async def test_a_system_starts_whatever_stderr_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, make: Any) -> None:
    structlog.reset_defaults()
    monkeypatch.setattr(sys, "stderr", stderr := make())
    async with ActorSystem(f"sqlite:///{tmp_path}/pads.db") as system:
        await system.get(Pad, "p").note(["a"])
        logs.logger().warning("a line")
    if isinstance(stderr, OnlyWrites):
        assert "a line" in stderr.text


async def test_history_prints_what_each_event_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORKIT_JOURNAL", url := f"sqlite:///{tmp_path}/pads.db")
    async with ActorSystem(url) as system:
        await system.get(Pad, "p").note([f"k{number}" for number in range(1, 501)])
    shown = (await actorkit("history", "text-pad/p")).stdout
    assert len(shown) < 500 * 200
    assert "    count = 7\n    keys['k7'] = 7\n8  " in shown
    assert shown.splitlines()[-1].startswith("state: count=500, keys={'k1': 1, ")
    assert "then count=2, keys={'k1': 1, 'k2': 2}" in (await actorkit("history", "text-pad/p", "--at", "2")).stdout
    entry = json.loads((await actorkit("history", "text-pad/p", "--json", "--changes", "--at", "9")).stdout)
    assert "state" not in entry
    assert entry["changes"] == [
        {"op": "set", "path": ["count"], "value": 9},
        {"op": "set", "path": ["keys", "k9"], "value": 9},
    ]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ([*range(1000)], [*range(1, 1001)], ["a[0] removed", "a[999] inserted: 1000"]),
        ([{"n": 1}, {"n": 2}, {"n": 3}], [{"n": 1}, {"n": 5}, {"n": 3}], ["a[1]['n'] = 5"]),
        ([*range(1000)], [*range(1000)][::-1], ["a reordered"]),
        ({"x": 1, "y": 2}, {"y": 2, "z": None}, ["a['z'] = None", "a['x'] removed"]),
        (float("nan"), float("nan"), []),
    ],
)
def test_a_small_change_of_a_large_value_is_short(old: Any, new: Any, expected: list[str]) -> None:
    assert [*map(str, changes({"a": old}, {"a": new}))] == expected


VALUES = st.recursive(
    st.none() | st.integers(0, 3),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.sampled_from("xyz"), inner),
    max_leaves=12,
)


@given(VALUES, VALUES)
def test_the_changes_turn_the_old_state_into_the_new_one(old: Any, new: Any) -> None:
    state, wanted = {"a": copy.deepcopy(old)}, {"a": new}
    for change in changes({"a": old}, wanted):
        *way, last = change.path
        parent, wanted_parent = state, wanted
        for part in way:
            parent, wanted_parent = parent[part], wanted_parent[part]
        if change.op == "set":
            parent[last] = change.value
        elif change.op == "insert":
            parent.insert(last, change.value)
        elif change.op == "remove":
            del parent[last]
        else:
            assert sorted(map(repr, parent[last])) == sorted(map(repr, wanted_parent[last]))
            parent[last] = wanted_parent[last]
    assert state == wanted
