"""A support engineer finds, reads and steers runs, in the console and on the command line."""

import asyncio
import getpass
import json
import re

import msgspec
import pydantic
import pytest
import pytest_asyncio

import actorkit
from actorkit import Rejected, Run, step, workflow
from actorkit._node.admin.run_activity import shown_phases
from actorkit._node.admin.run_signals import awaited_signals
from actorkit._node.admin.run_timeline import read_run
from actorkit._node.console.rendering import url
from actorkit._node.console.source import Host
from actorkit.workflow.model.state import RunState
from actorkit.workflow.storage.environment import RunAttributes
from tests.node.console.bank import HOSTILE, ConAccount, con_divide, con_pack
from tests.node.console.desk import (
    CARD,
    DeskRename,
    DeskVerdict,
    calls,
    desk_batch,
    desk_bill,
    desk_order,
    down,
    open_desk,
)
from tests.node.console.kit import reaches
from tests.node.console.visitor import links

pytestmark = [pytest.mark.thorough, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def desk(tmp_path_factory):
    async with open_desk(tmp_path_factory.mktemp("desk")) as opened:
        yield opened


async def actions(desk, run):
    return [(each.title, each.operator) for each in (await read_run(desk.system.store, run)).entries if each.operator]


async def test_steps_show_their_arguments_without_secrets_and_without_running_again(desk):
    await desk.start("args")
    text = await desk.text("/run", id="desk_order/args")
    assert f'with order "args" card {CARD!r} text "xxx" returned 1' in text
    assert ("gateway" in text, calls["args"]) == (False, 1)


async def test_a_failing_step_shows_its_arguments_within_a_bound(desk):
    down.add("large")
    await desk.start("large", 100_000)
    text = await desk.text("/run", id="desk_order/large")
    assert f'desk_bill#1 with order "large" card {CARD!r} text <100,005 bytes, not shown>' in text


offset = [0]


@step
async def desk_echo(value: int) -> None: ...


@workflow
async def desk_changing(run: Run) -> None:
    account = run.get(ConAccount, run.id)
    await account.deposit(41)
    await run.atomically(account.withdraw(11), run.get(ConAccount, "other").deposit(11))
    await asyncio.gather(desk_echo(4711 + offset[0]), desk_echo(4712))


async def test_missing_arguments_are_explained_and_changed_code_invents_none(desk, monkeypatch):
    await desk.system.get(desk_changing, "c")()
    text = await desk.text("/run", id="desk_changing/c")
    assert all(each in text for each in ("cents 41", 'c.withdraw {"cents":11', "value 4711", "value 4712"))
    assert "missing" not in text
    monkeypatch.setitem(globals(), "offset", [1000])
    text = await desk.text("/run", id="desk_changing/c")
    assert ("cents 41" in text, "value 5711" in text, "other arguments" in text) == (True, False, True)
    monkeypatch.setattr("actorkit._node.admin.step_arguments._REPLAY_MAX_S", -1)
    assert "replay was stopped" in await desk.text("/run", id="desk_changing/c")
    monkeypatch.setattr(Host, "workflow", lambda *_: None)
    assert "--app" in await desk.text("/run", id="desk_changing/c")


async def test_the_signal_form_shows_the_awaited_fields(desk):
    run = await desk.start("form", team="forms")
    for query in {"id": "desk_order/form"}, {"attribute": "team=forms"}:
        text = await desk.text("/runs/action", action="signal", **query)
        assert "by str yes verdict Literal['pay.now', 'deny'] yes notes list[str] no" in text
        assert '{ "by": null, "verdict": null }' in text
    form = await desk.form("signal", id="desk_order/form")
    await desk.visitor.post("/runs/action", form | {"signal": "DeskVerdict ", "value": '{"by":"eve","verdict":"deny"}'})
    assert await run.result() == "eve"
    assert "DeskVerdict sent by ann (console)" in await desk.text("/run", id="desk_order/form")


class DeskModel(pydantic.BaseModel):
    user_id: int = pydantic.Field(alias="userId")
    note: str = ""


class DeskStruct(msgspec.Struct, rename="camel"):
    paid_by: DeskModel


async def test_fields_have_their_names_in_json_and_requests_and_permits_are_no_signals():
    names = "request DeskRename", "Permit(desk)", "DeskModel", "DeskStruct", "str", "DeskUnknown"
    found = awaited_signals(RunState(waits=tuple((name, b"") for name in names)), desk_changing)
    assert [json.loads(each.example) for each in found] == [{"userId": None}, {"paidBy": None}, None, {}]
    assert found[1].fields[0].type_name == "DeskModel"
    assert "--app" in found[3].problem


async def test_the_cluster_page_shows_releases(desk):
    assert f"up {actorkit.__version__}" in await desk.text("/cluster")


@pytest.mark.parametrize(("action", "word"), [("cancel", "cancelled"), ("terminate", "terminated")])
async def test_a_stopped_run_reads_the_same_everywhere_and_a_second_click_is_harmless(desk, action, word):
    """Elsewhere it read "failed" (growthxai/output#194), the list and the page disagreed (temporalio/ui#1859), and a
    second click on Terminate gave an error (temporalio/ui#325)."""
    run, name = await desk.start(action, case=action), f"desk_order/{action}"
    form = await desk.form(action, id=name)
    for _ in range(2):
        assert (await desk.visitor.post("/runs/action", form)).status == 303
        await reaches(run, "refused")
    assert f"{action} {word} case" in await desk.text("/run", id=name)
    assert f"{word} {name}" in await desk.text("/runs", attribute=f"case={action}")
    assert re.search(rf"{name} \W {word} ", await desk.runs("--attribute", f"case={action}"))
    assert f"phase: {word}\n" in await desk.runs("show", name)
    shown = json.loads(await desk.runs("show", name, "--json"))
    assert (shown["phase"], [each["operator"] for each in shown["actions"]]) == ("refused", ["ann (console)"])


async def test_a_stuck_run_stays_visible_and_similar_reasons_are_no_cancellation():
    assert shown_phases("stuck", "the run was cancelled; pay#1 could not be undone") == ["cancelled", "stuck"]
    assert shown_phases("refused", "the run was cancelled by its sponsor") == ["refused"]
    assert shown_phases("held", "the run was cancelled") == ["held"]


async def test_runs_are_found_by_attribute(desk):
    """Elsewhere a filter on the status made the search ignore the id: temporalio/web#391."""
    title = HOSTILE.replace("\0", "")
    await desk.start("f-1", customer="acme", title=title)
    await (await desk.start("f-2", customer="globex", partner="acme")).terminate()
    with actorkit.context(request="acme"):
        await desk.start("f-3", flow=desk_batch, customer="acme")

    async def found(path, **query):
        return re.findall(r"desk_\w+/(f-\S+)", await desk.text(path, **query))

    assert await found("/search", q="customer=acme") == ["f-3", "f-1"]
    assert await found("/search", q=" acme ") == ["f-3", "f-2", "f-1"]
    assert await found("/search", q=title) == await found("/search", q=f"title={title}") == ["f-1"]
    assert await found("/search", q="a=\0") == []
    assert await found("/runs", attribute=["acme", "customer=globex"]) == ["f-2"]
    assert await found("/runs", attribute="acme", phase="waiting", q="-1") == ["f-1"]
    assert await found("/runs", parent="desk_batch/f-3") == ["f-3-child"]
    page = await desk.visitor.get(url("/runs", attribute="acme"))
    assert url("/runs", attribute=f"title={title}") in links(page)
    assert "<img src=x" not in page.html
    assert (await desk.visitor.get(url("/runs", attribute=["a=1", "a=2"]))).status == 400

    assert await desk.listed("--attribute", "customer=acme", "--since", "2h") == ["f-3", "f-1"]
    assert await desk.listed("--attribute", "customer=acme", "--since", "0s") == []
    assert await desk.listed("--attribute", "stage=billing", "--parent", "desk_batch/f-3") == ["f-3-child"]
    assert "customer=globex, partner=acme" in await desk.runs("--attribute", "partner=acme")
    assert "parent: desk_batch/f-3" in await desk.runs("show", "desk_order/f-3-child")


@pytest.mark.parametrize(
    "line",
    [
        "--attribute acme",
        "--attribute a=1 --attribute a=2",
        "--parent o-17",
        "pause",
        "--failed fork --id x",
        "pause a/b --whole-workflow a",
        "--held resume --whole-workflow a",
        "pause a/b --key=",
    ],
)
async def test_an_ambiguous_command_is_a_usage_error(desk, line):
    await desk.runs(*line.split(), status=2)


async def test_a_run_shows_its_family_and_its_requests(desk):
    with actorkit.context(operator="eve"):
        run = await desk.start("family", flow=desk_batch)
    await run.ask(DeskRename("trailer"))
    with pytest.raises(Rejected):
        await run.ask(DeskRename(""))
    text = await desk.text("/run", id="desk_batch/family")
    assert "child desk_order/family-child started with size 7" in text
    assert re.search(r'sent (Id \w+)\. title "trailer".* answered \1\. returned "TRAILER".* rejected .* be empty', text)
    assert re.search("Children .* desk_order/family-child stage billing", text)
    assert "Parent desk_batch/family" in await desk.text("/run", id="desk_order/family-child")
    assert await actions(desk, "desk_batch/family") == [("Started", "eve")]
    assert await actions(desk, "desk_order/family-child") == []


async def test_a_form_that_is_sent_again_does_not_pause_a_resumed_run(desk):
    run, name = await desk.start("p"), "desk_order/p"
    pause = await desk.form("pause", id=name) | {"reason": "ticket 7"}
    await asyncio.gather(*(desk.visitor.post("/runs/action", pause) for _ in range(2)))
    await reaches(run, "paused")
    assert "Pause requested by ann (console) ticket 7" in await desk.text("/run", id=name)
    assert "1 desk_order run is paused at signal" in await desk.text("")
    await desk.visitor.post("/runs/action", await desk.form("resume", id=name))
    await desk.visitor.post("/runs/action", pause)
    await run.signal(DeskVerdict("eve", "deny"))
    assert await run.result() == "eve"
    assert await actions(desk, name) == [("Pause", "ann (console)"), ("Resumed", "ann (console)")]


async def test_retry_gives_a_step_its_attempts_again_once_for_each_form(desk):
    down.add("outage")
    run = await desk.start("outage")
    form = await desk.form("retry", id="desk_order/outage")
    down.remove("outage")
    for _ in range(2):
        assert (await desk.visitor.post("/runs/action", form)).status == 303
        await reaches(run, "waiting")
    assert (calls["outage"], len(await actions(desk, "desk_order/outage"))) == (2, 1)


async def test_retry_does_not_end_a_pause(desk):
    down.add("kept")
    run = await desk.start("kept")
    await run.pause("fraud")
    answer = await desk.visitor.post("/runs/action", await desk.form("retry", id="desk_order/kept"))
    assert ("stays paused" in answer.text, "fraud" in (await run.status()).why, calls["kept"]) == (True, True, 1)


async def test_retry_and_rewind_show_their_operator_and_act_once(desk, tmp_path):
    run, name = desk.system.get(con_divide, "again"), "con_divide/again"
    await run.start(str(tmp_path / "fix"))
    for action in "retry", "rewind":
        await reaches(run, "held")
        form = await desk.form(action, id=name) | {"step": "con_rate"}
        for _ in range(2):
            assert "failed" not in (await desk.visitor.post("/runs/action", form)).text
            await reaches(run, "held")
    assert await actions(desk, name) == [("Retried", "ann (console)"), ("Rewound", "ann (console)")]


async def test_a_bulk_action_in_the_console_streams_its_progress(desk, monkeypatch):
    monkeypatch.setattr("actorkit._node.console.pages.run_actions._PROGRESS_RUNS", 2)
    await asyncio.gather(*(desk.start(f"bulk-{n}", batch="console") for n in range(5)))
    answer = await desk.visitor.post("/runs/action", await desk.form("terminate", attribute="batch=console"))
    assert re.search("0 of 5 runs .* 2 of 5 runs .* 4 of 5 runs .* Runs 5 runs terminated", answer.text)
    assert "Content-Security-Policy" in answer.headers


async def test_a_whole_workflow_is_paused_in_the_console_and_resumed_on_the_command_line(desk, tmp_path):
    await desk.visitor.post("/workflow", {"workflow": "con_divide", "action": "pause", "reason": "outage"})
    run = desk.system.get(con_divide, "later")
    await run.start(str(tmp_path))
    await reaches(run, "paused")
    pages = [await desk.text(""), await desk.text("/runs"), await desk.text("/run", id="con_divide/later")]
    for text in *pages, await desk.runs(), await desk.runs("show", "con_divide/later"):
        assert re.search(r"con_divide was paused by ann \(console\) at .*Z: outage", text)
    assert "con_divide" in await desk.runs("pause", "--whole-workflow", "con_divid", status=1)
    await desk.runs("resume", "--whole-workflow", "con_divide")
    assert await run.result() == 5
    assert "was paused" not in await desk.runs()


async def test_a_fork_and_its_original_link_to_each_other(desk):
    run = await desk.start("origin")
    await run.signal(DeskVerdict("eve", "deny"))
    await run.result()
    form = await desk.form("fork", id="desk_order/origin") | {"step_ref": "signal DeskVerdict%231"}
    answers = await asyncio.gather(*(desk.visitor.post("/runs/action", form) for _ in range(2)))
    (id,) = await desk.listed("--fork-of", "desk_order/origin")
    assert {each.headers["Location"] for each in answers} == {url("/run", id=f"desk_order/{id}", done="fork")}
    text = await desk.text("/run", id=f"desk_order/{id}")
    assert re.search(r'Fork of desk_order/origin .* with order "origin" .* Started by ann \(console\)', text)
    assert re.search(f"Forks .* desk_order/{id}", await desk.text("/run", id="desk_order/origin"))


async def test_the_console_terminates_descendants(desk):
    await desk.start("tree", flow=desk_batch)
    await desk.visitor.post("/runs/action", await desk.form("terminate", id="desk_batch/tree") | {"descendants": "on"})
    await reaches(desk.system.get(desk_order, "tree-child"), "refused")


@pytest.mark.slow
async def test_a_repeated_bulk_fork_leaves_out_its_own_forks(desk):
    """Elsewhere a batch reset of finished workflows left some of them terminated: temporalio/cli#717."""
    for id in "ab":
        await desk.system.get(con_pack, id).with_attributes(batch="forks")("book")
    for _ in range(2):
        assert "2 forked" in await desk.runs("--attribute", "batch=forks", "fork", "--key", "outage-7")
        ids = await desk.listed("--attribute", "batch=forks")
        assert [await desk.system.get(con_pack, id).result() for id in ids] == ["packed book"] * 4


@pytest.mark.slow
async def test_the_command_line_forks_from_a_step_and_terminates_descendants(desk):
    await desk.start("cli-tree", flow=desk_batch)
    await reaches(child := desk.system.get(desk_order, "cli-tree-child"), "waiting")
    fork = "fork", child.name, "--id", "cli-fork", "--from-step", "signal DeskVerdict"
    assert "force" in await desk.runs(*fork, status=1)
    assert "forked as desk_order/cli-fork" in await desk.runs(*fork, "--force")
    await desk.runs("terminate", "desk_batch/cli-tree", "--descendants")
    await reaches(child, "refused")
    await reaches(desk.system.get(desk_order, "cli-fork"), "waiting")
    assert calls["cli-fork"] == 0


@pytest.mark.slow
async def test_the_command_line_pauses_and_resumes_all_open_runs_that_match(desk, monkeypatch):
    monkeypatch.setattr("actorkit.cli.runs._PROGRESS_MIN_RUNS", 2)
    down.add("cli-0")
    held, waiting, ended = [await desk.start(f"cli-{n}", batch="cli") for n in range(3)]
    await ended.terminate()
    pause = "--attribute", "batch=cli", "pause", "--key", "ticket-7"
    assert await desk.runs(*pause, operator=None) == "2 of 2 runs\n2 paused\n"
    await reaches(waiting, "paused")
    down.remove("cli-0")
    assert "2 resumed" in await desk.runs("--attribute", "batch=cli", "resume", "--key", "ticket-7")
    await desk.runs(*pause)
    for run in held, waiting:
        await run.signal(DeskVerdict("eve", "deny"))
        assert await run.result() == "eve"
    shown = await desk.runs("show", "desk_order/cli-1")
    assert re.search(rf"Pause requested by {getpass.getuser()}@\S+ \(cli\)\n.*Resumed by bob \(cli\)\n$", shown)


@workflow
async def desk_deposit(run: Run) -> None:
    await run.do(desk_bill(run.id, CARD, "take"), undo=desk_bill(run.id, CARD, "give back"))
    await run.wait(DeskVerdict)


async def test_stuck_runs_are_closed_in_the_console_and_on_the_command_line(desk):
    for id in ("d-1", "d-2"):
        await (await desk.start(id, flow=desk_deposit)).terminate()
    assert "Close…" in await desk.text("/run", id="desk_deposit/d-1")
    form = await desk.form("close", id="desk_deposit/d-1")
    for _ in range(2):
        assert (await desk.visitor.post("/runs/action", form | {"reason": "paid back"})).status == 303
    assert "paid back" in await desk.text("/run", id="desk_deposit/d-1")
    assert "1 closed" in await desk.runs("--workflow", "desk_deposit", "close")
    assert "Closed by bob" in await desk.runs("show", "desk_deposit/d-2")
    assert await desk.listed("--workflow", "desk_deposit", "--phase", "refused") == ["d-2", "d-1"]


async def test_reindex_makes_runs_from_before_the_index_searchable(desk, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(RunAttributes, "add_to", lambda _, append: append)
        waiting = await desk.start("early-1", age="early")
        await (await desk.start("early-2", age="early")).terminate()
    assert await desk.listed("--attribute", "age=early") == []
    assert "2 indexed" in await desk.runs("reindex")
    assert await desk.listed("--attribute", "age=early") == ["early-2", "early-1"]
    await reaches(waiting, "waiting")
    assert "0 indexed" in await desk.runs("reindex")


async def test_filters_trim_spaces_unless_an_attribute_has_them(desk):
    await desk.start("trimmed", shelf="top")
    await desk.start("spaced", shelf="low ")
    assert "desk_order/trimmed" in await desk.text("/runs", attribute=" shelf = top ")
    assert "desk_order/spaced" in await desk.text("/runs", attribute="shelf=low ")
