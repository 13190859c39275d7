"""Answers are bounded in bytes, and no odd value breaks one."""

import asyncio
import time
from urllib.parse import quote

import msgspec
import pytest
from click.testing import CliRunner
from prometheus_client import REGISTRY, Gauge, generate_latest

from actorkit import Event, PersistentActor, State, applies, command
from actorkit.cli.main import main
from actorkit.operations import guard, history
from tests.operations.notes import Note, get, node
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

MIB = 1 << 20


class Filled(Event):
    keys: int


class Keys(State):
    values: dict[int, int] = msgspec.field(default_factory=dict)

    @applies(Filled)
    def filled(self, event: Filled) -> None:
        self.values.update(dict.fromkeys(range(len(self.values), len(self.values) + event.keys), 0))


class Box(PersistentActor[Keys, Filled], name="port-box"):
    @command
    def fill(self, keys: list[int]) -> None:
        for each in keys:
            self.emit(Filled(each))


async def pages(it, path):
    found = [await get(it, path)]
    while found[-1].json["more"]:
        found.append(await get(it, f"{path}?after={found[-1].json['events'][-1]['version']}"))
    return found


async def test_pages_end_by_count_or_by_size_and_leave_no_gap(tmp_path):
    async with node(tmp_path) as it:
        note = it.system.get(Note, "a")
        await note.write("small", events=100)
        await note.write("x", MIB, events=4)
        await note.write("x", 5 * MIB)
        await note.write("x", 9 * MIB)
        # Small when stored, but six times as large in JSON.
        await note.write("\0", 2 * MIB)
        await note.write("small again")
        found = await pages(it, "/entities/port-note/a")
    assert [len(page.json["events"]) for page in found] == [100, 3, 1, 1, 1, 1, 1]
    assert max(len(page.text) for page in found) < 6 * MIB
    events = [event for page in found for event in page.json["events"]]
    assert [event["version"] for event in events] == list(range(1, 109))
    assert [(each["version"], each["omitted"]) for each in events if "state" not in each] == [
        (106, ["state"]),
        (107, ["state"]),
    ]
    assert events[105]["fields"] == {"text": "x", "times": 9 * MIB}
    assert events[-1]["state"] == {"text": "small again"}


async def test_a_page_of_large_states_leaves_the_loop_free(tmp_path):
    async with node(tmp_path) as it:
        await it.system.get(Box, "a").fill([100_000] + [1] * 99)
        asking, longest_s = asyncio.create_task(get(it, "/entities/port-box/a")), 0.0
        while not asking.done():
            before_s = time.thread_time()
            await asyncio.wait([asking], timeout=0.001)
            longest_s = max(longest_s, time.thread_time() - before_s)
        page = await asking
    assert [len(event["state"]["values"]) for event in page.json["events"]] == [100_000, 100_001, 100_002, 100_003]
    # Processor time, which the machine's load does not change.
    assert longest_s < 1.0


async def test_a_huge_snapshot_is_not_loaded(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "_ENTRY_MAX_BYTES", 1_000)
    async with node(tmp_path) as it:
        note, events = it.system.get(Note, "a"), it.system.settings.persistence.snapshot_every_events
        await note.write("x", 2_000, events=events)
        await until(lambda: it.system.store.load_snapshots("port-note/a"))
        await note.write("y", 2_000, events=2)
        monkeypatch.setattr("actorkit.persistence.history.recover", None)
        page = (await get(it, f"/entities/port-note/a?after={events}")).json
    assert [(each["fields"]["text"], each["omitted"]) for each in page["events"]] == [("y", ["state"])] * 2


class Paired(Event, array_like=True):
    pairs: dict[tuple[int, int] | None, str]


class Pairs(State):
    pairs: dict[tuple[int, int] | None, str] = msgspec.field(default_factory=dict)

    @applies(Paired)
    def paired(self, event: Paired) -> None:
        self.pairs = event.pairs


class Grid(PersistentActor[Pairs, Paired], name="port-grid"):
    @command
    def fill(self) -> None:
        self.emit(Paired({(1, 2): "a", None: "b"}))


async def test_values_that_json_lacks_are_shown(tmp_path):
    async with node(tmp_path) as it:
        await it.system.get(Grid, "a").fill()
        (event,) = (await get(it, "/entities/port-grid/a")).json["events"]
    assert event["state"] == {"pairs": {"(1, 2)": "a", "None": "b"}}
    arguments = ["history", "port-grid/a", "--journal", f"sqlite:///{tmp_path}/notes.db"]
    assert (
        "Paired({'(1, 2)': 'a', 'None': 'b'})" in (await asyncio.to_thread(CliRunner().invoke, main, arguments)).stdout
    )


async def test_any_answer_over_the_limit_is_replaced(tmp_path, monkeypatch):
    # Other tests have left their metrics in the registry.
    limit_bytes = len(generate_latest(REGISTRY)) + 100_000
    monkeypatch.setattr(guard, "ANSWER_MAX_BYTES", limit_bytes)
    async with node(tmp_path) as it:
        assert (await get(it, "/metrics")).status == 200
        gauge = Gauge("port_test_large", "One long label.", ["text"])
        try:
            gauge.labels("x" * limit_bytes).set(1)
            answer = await get(it, "/metrics")
        finally:
            REGISTRY.unregister(gauge)
    assert (answer.status, answer.json["type"]) == (500, "/problems/answer-too-large")


IDS = ["a\nb", "\n", "a\r", "\0", "a/", "/a", "a//b", "..", "a/../b", "{a}", "%", "%2F", "?#&+ ;", "😀" * 256]


async def test_every_listed_id_can_be_read_and_can_start_a_page(tmp_path):
    async with node(tmp_path) as it:
        for id in IDS:
            await it.system.get(Note, id).write(id)
        listed = (await get(it, "/entities/port-note")).json["ids"]
        assert listed == sorted(IDS)
        for place, id in enumerate(listed):
            for path in (f"/entities/port-note/{quote(id, '')}", f"/entities/port-note?id={quote(id, '')}"):
                assert [each["state"]["text"] for each in (await get(it, path)).json["events"]] == [id]
            assert (await get(it, f"/entities/port-note?after={quote(id)}")).json["ids"] == listed[place + 1 :]
        for path in ("%ff", "%00/%ff", "port-note/%", "{}", "port-note?after=%ff", f"port-note/b?after={'9' * 99}"):
            assert (await get(it, f"/entities/{path}")).status == 200, path


@pytest.mark.parametrize("label", ["https://shop.test", "shop.test", ":80", "0.0.0.0:999999", "a\n:1/x?", 8080, None])
async def test_an_odd_label_of_one_node_breaks_no_listing(tmp_path, label):
    async with (
        node(tmp_path, name="a") as a,
        node(tmp_path, name="b", owns=False, operations="", labels={"http": label, "operations": label}),
    ):

        async def both():
            members = (await get(a, "/cluster/members")).json["members"]
            return members if len(members) == 2 else None

        assert [member["http"] for member in await until(both)] == ["", str(label)]
        assert (await get(a, "/console")).status == 200
        assert "has no operations port" in (await get(a, "/console/cluster")).text
