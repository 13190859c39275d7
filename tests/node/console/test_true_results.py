"""Results, filters and searches of the console say what is so."""

import asyncio
import re
from dataclasses import dataclass

import msgspec
import pytest
import pytest_asyncio

import actorkit
from actorkit import ActorSystem, Cron, HoldRun, Run, State, StateActor, command, step, workflow
from actorkit._node.admin.cluster import lost_nodes
from actorkit._node.admin.fields import field_changes
from actorkit._node.admin.lineage import read_lineage
from actorkit._node.admin.projections import Lag, ProjectionRow
from actorkit._node.console.lag import Watched
from actorkit._node.console.rendering import url
from actorkit.persistence.history import plain
from actorkit.schedules import Schedule
from actorkit.schedules.listing import read_schedule
from tests.node.console.bank import ConAccount, ConApproval, con_buggy, con_pack, con_report
from tests.node.console.desk import DeskVerdict, desk_order, open_desk
from tests.node.console.kit import reaches
from tests.node.console.purses import Purse
from tests.node.console.visitor import links
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.asyncio(loop_scope="module")]


@workflow
async def true_review(run: Run) -> str:
    await run.wait(str)
    return (await run.wait(DeskVerdict, about=run.id)).by


@workflow
async def true_either(run: Run) -> None:
    await run.wait(ConApproval | DeskVerdict)


@step
async def true_log_in() -> None:
    raise HoldRun("The credential is revoked.")


@workflow
async def true_revoked(run: Run) -> None:
    await true_log_in()


class Level(State):
    level: int = 0


class TrueGauge(StateActor[Level]):
    @command
    def set(self, level: int) -> None:
        self.state.level = level


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk(tmp_path_factory):
    async with open_desk(tmp_path_factory.mktemp("desk")) as opened:
        yield opened


async def act(desk, action, fields=(), **query):
    return await desk.visitor.post("/runs/action", await desk.form(action, **query) | dict(fields))


async def test_a_cancellation_of_paused_and_held_runs_is_pending(desk, tmp_path):
    await desk.start("c-1", batch="cancel")
    paused = await desk.start("c-2", batch="cancel")
    await paused.pause()
    held = desk.system.get(con_buggy, "c-3")
    await held.with_attributes(batch="cancel").start(str(tmp_path / "fix"), "bug")
    await reaches(held, "held")
    assert "1 run cancelled, 2 pending" in (await act(desk, "cancel", attribute="batch=cancel")).text
    assert "0 cancelled, 1 pending" in await desk.runs("cancel", "desk_order/c-2")


async def test_a_cancelled_run_is_not_listed_with_one_signal_of_a_union(desk):
    run = await desk.start("u-1", flow=true_either)
    await run.cancel()
    await reaches(run, "refused")
    for path in "/runs", "/runs/action":
        text = await desk.text(path, workflow="true_either", action="fork")
        assert "waited for a signal" in text
        assert "signal DeskVerdict" not in text


async def test_pausing_or_resuming_twice_changes_nothing(desk):
    await desk.start("r-1", batch="resume")
    await (await desk.start("r-2", batch="resume")).pause()
    assert "1 run paused, 1 unchanged" in (await act(desk, "pause", attribute="batch=resume")).text
    await desk.runs("resume", "desk_order/r-1")
    assert "1 resumed, 1 unchanged" in await desk.runs("resume", "desk_order/r-1", "desk_order/r-2")


async def test_a_paused_workflow_leaves_actions_pending(desk):
    for id in "w-1", "w-2":
        await desk.start(id, flow=true_review)
    await desk.runs("pause", "true_review/w-1")
    await desk.runs("pause", "--whole-workflow", "true_review")
    assert "0 runs resumed, 1 pending" in (await act(desk, "resume", id="true_review/w-1")).text
    assert "0 runs cancelled, 1 pending" in (await act(desk, "cancel", id="true_review/w-2")).text
    await reaches(desk.system.get(true_review, "w-2"), "paused")
    await desk.runs("resume", "--whole-workflow", "true_review")
    await reaches(desk.system.get(true_review, "w-2"), "refused")


async def test_a_retry_counts_only_the_runs_that_it_continues(desk, tmp_path):
    await desk.start("t-1")
    assert "0 queued for retry, 1 unchanged" in await desk.runs("retry", "desk_order/t-1")
    held = desk.system.get(con_buggy, "t-2")
    await held.start(str(tmp_path / "fix"), "bug")
    await reaches(held, "held")
    await desk.runs("pause", "--whole-workflow", "con_buggy")
    (tmp_path / "fix").touch()
    assert "0 queued for retry, 1 pending" in await desk.runs("retry", "con_buggy/t-2")
    await desk.runs("resume", "--whole-workflow", "con_buggy")
    await reaches(held, "done")


async def test_the_reason_of_a_held_run_agrees_with_its_retry_button(desk):
    run = desk.system.get(true_revoked, "h-1")
    await run.start()
    await reaches(run, "held")
    text = await desk.text("/run", id="true_revoked/h-1")
    assert "Retry…" in text
    assert "an error that needs a fix before a retry" in text
    assert "no retry can cure" not in text


async def test_a_fork_under_the_id_of_an_earlier_one_says_so(desk):
    await desk.system.get(con_pack, "f")("book")
    assert (await act(desk, "fork", {"fork_id": "f-2"}, id="con_pack/f")).status == 303
    answer = await act(desk, "fork", {"fork_id": "f-2"}, id="con_pack/f")
    assert re.search("0 runs forked, 1 unchanged .* con_pack/f-2 already exists", answer.text)


async def test_an_early_signal_is_pending_and_can_name_its_subject(desk):
    run = await desk.start("early", flow=true_review)
    fields = {"signal": "DeskVerdict", "value": '{"by": "eve", "verdict": "deny"}'}
    assert (await act(desk, "signal", fields | {"about": "early"}, id="true_review/early")).status == 400
    answer = await act(desk, "signal", fields | {"about": '"early"'}, id="true_review/early")
    assert "0 runs signalled, 1 pending" in answer.text
    await run.signal("go")
    assert await run.result() == "eve"


async def test_a_trigger_acts_once_and_a_schedule_links_only_its_own_runs(desk):
    for id in "7", "17", "7@b":
        await desk.system.get(Schedule, id).set(Cron("0 0 29 2 *").runs(con_report))
    page = await desk.visitor.get(url("/schedules"))
    keys = re.findall(r'name="key" value="(\w+)"', page.html)
    for id, key in zip(("7", "17", "7@b"), keys, strict=True):
        form = {"schedule": id, "action": "trigger", "key": key}
        await asyncio.gather(*(desk.visitor.post("/schedules", form) for _ in range(2)))
        status = await read_schedule(desk.system.store, id)
        assert status.started + len(status.waiting) == 1

    async def have_started():
        return len(await desk.listed("--workflow", "con_report", "--phase", "done")) == 3

    await until(have_started)
    listing = await desk.visitor.get(next(each for each in links(page) if each.endswith("schedule=7")))
    assert "1 run matches" in listing.text
    fork = next(each for each in links(listing) if "action=fork" in each)
    assert re.findall(r"con_report/(\S+)@\d", (await desk.visitor.get(fork)).text) == ["7"]
    resumed = await desk.visitor.post("/schedules", {"schedule": "7", "action": "resume"})
    assert "Nothing was changed" in (await desk.visitor.get(resumed.headers["Location"])).text


@pytest.mark.parametrize(
    "query", [{"q": "desk_order/printed"}, {"q": "printed "}, {"q": "printed", "step": "signal DeskVerdict#1 "}]
)
async def test_filters_take_names_as_the_console_prints_them(desk, query):
    await desk.start("printed")
    assert re.search("1 run matches.* desk_order/printed", await desk.text("/runs", **query))
    assert (await desk.form("cancel", **query))["ref"] == (await desk.form("cancel", id="desk_order/printed"))["ref"]


async def test_the_list_counts_the_matches_of_all_pages(desk, monkeypatch):
    monkeypatch.setattr("actorkit._node.console.pages.runs._ROWS", 2)
    await asyncio.gather(*(desk.start(f"counted-{number}", flow=desk_order) for number in range(5)))
    assert " 5 runs match" in await desk.text("/runs", q="counted-")
    monkeypatch.setattr("actorkit._node.console.pages.runs._COUNTED_MAX", 4)
    assert "More than 4 runs match" in await desk.text("/runs", q="counted-")


async def test_a_search_finds_an_entity_beside_a_request_and_a_transaction_by_its_id(desk):
    system = desk.system
    with actorkit.context(request="4711"):
        await system.get(ConAccount, "a-4711").deposit(1)
    assert re.search("Open its trace.* a-4711", await desk.text("/search", q="4711"))
    await system.atomically(system.get(Purse, "a").put(1), system.get(Purse, "b").put(1))
    id = re.search(r"tx:\S+", await desk.text("/trace", of="purse/a/1"))[0]
    trace = (await desk.visitor.get(url("/search", q=id))).headers["Location"]
    assert id in (await desk.visitor.get(trace)).text
    assert "Only the newest records" in await desk.text("/search", q="tx:unknown")


async def test_what_if_opens_a_changed_event_with_its_change(desk):
    await desk.system.get(ConAccount, "twice").deposit(1, "stored")
    edits = [{"op": "change", "version": 1, "event": "ConDeposited", "fields": '{"cents":987}'}]
    page = await desk.visitor.get(
        url("/what-if", id="con-account/twice", edits=msgspec.json.encode(edits).decode(), op="change", at=1)
    )
    assert "987" in re.search("<textarea.*</textarea>", page.html, re.DOTALL)[0]


async def test_equal_sets_do_not_differ_but_lists_in_another_order_do():
    @dataclass
    class Inner:
        tags: set[int]

    class Tagged(msgspec.Struct):
        tags: set[int]
        inner: Inner
        order: list[int]

    before, after = (Tagged(set(numbers), Inner(set(numbers)), numbers) for numbers in ([0, 8], [8, 0]))
    assert plain(before)["tags"] != plain(after)["tags"]
    assert [change.path for change in field_changes(plain(before), plain(after), after)] == [("order",)]


async def test_the_replaced_states_of_a_state_actor_are_no_reason_for_a_warning():
    async with ActorSystem("memory://", entities=[ConAccount, TrueGauge], shards=1) as system:
        with actorkit.context(request="beside-a-gauge"):
            await system.get(ConAccount, "traced").deposit(1)
        for level in 1, 2, 3:
            await system.get(TrueGauge, "g").set(level)

        async def has_gap():
            await system.retention.sweep()
            return (await system.store.read_stream("TrueGauge/g", after=0, limit=1))[0].sequence > 1

        await until(has_gap)
        assert (await read_lineage(system.store, "beside-a-gauge")).notes == []


@pytest.mark.parametrize(("is_warning", "status"), [(True, "running"), (False, "stopped")])
async def test_changed_handlers_do_not_stop_a_projection(is_warning, status):
    watched = Watched(ProjectionRow("totals", 1, "complete", True, 1, 0, "a problem", is_warning), Lag(0, None), 0.0)
    watched.looks.append((0.0, 0))
    assert watched.status == status


async def test_nodes_that_leave_at_once_are_not_lost(tmp_path):
    journal = f"sqlite:///{tmp_path}/journal.db"
    async with ActorSystem(journal, shards=1, operations="") as staying:
        for number in range(3):
            async with ActorSystem(journal, name=f"job-{number}", owns=False, operations="") as leaving:
                await until(lambda: str(leaving.node) in {str(each.node) for each in staying.members if each.status})
            await until(lambda: len(staying.members) == 1)
        beats = []
        staying.clustering.cluster.on_heartbeat.append(lambda: beats.append(None))
        await until(lambda: len(beats) >= 2)
        assert await lost_nodes(staying.store) == []
