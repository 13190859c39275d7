"""Each program of the catalogue runs without a warning, keeps its snapshots, and is right after its edit.

Four processes run all programs together, and the tests only read their reports:

========= ======== ==========================
stage     code     journal
========= ======== ==========================
first     original empty
restarted original that of ``first``
edited    edited   that of ``restarted``
fresh     edited   empty
========= ======== ==========================

All that happens twice: with the programs as they are written, and as ``respelling.py`` writes them in today's Python.
The second round belongs to the release check.
"""

import fcntl
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.catalogue.listing import BEFORE_RESTART, CALLS, PROGRAMS, Program, all_programs
from tests.catalogue.respelling import respell_folder

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROJECT = Path(__file__).parents[2]
CATALOGUE = all_programs()
STAGES = "first", "restarted", "edited", "fresh"

Reports = dict[str, Any]


def run_stage(folder: Path, stage: str, journal: str, environment: dict[str, str]) -> Any:
    number = STAGES.index(stage) + 1
    of_process = {"PYTHONHASHSEED": str(number), "SHOP_PORT": str(8000 + number), "SHOP_HOST": f"shop-{number}"}
    report = folder / f"{stage}.json"
    process = subprocess.run(
        [sys.executable, "-m", "tests.catalogue.runner", folder, folder / journal, stage, report],
        cwd=PROJECT,
        env=os.environ | of_process | environment,
        capture_output=True,
        text=True,
    )
    assert process.returncode == 0, f"The stage {stage} failed:\n{process.stderr}"
    return json.loads(report.read_text()) | {"stderr": process.stderr}


def run_stages(folder: Path, spelling: str) -> Reports:
    source = folder / "programs"
    if spelling == "newer":
        source = folder / "older"
    shutil.copytree(PROGRAMS, source, ignore=shutil.ignore_patterns("__pycache__"))
    if spelling == "newer":
        changes = respell_folder(source, folder / "programs")
        assert len(changes) == 5, changes
        assert min(changes.values()) >= 5, changes
    reports = {}
    reports["first"] = run_stage(folder, "first", "old.db", {})
    reports["restarted"] = run_stage(folder, "restarted", "old.db", {})
    environment: dict[str, str] = {}
    for program in CATALOGUE:
        program.edit(source)
        environment |= program.environment
    if spelling == "newer":
        respell_folder(source, folder / "programs")
    reports["edited"] = run_stage(folder, "edited", "old.db", environment)
    reports["fresh"] = run_stage(folder, "fresh", "fresh.db", environment)
    return reports


@pytest.fixture(scope="module", params=["older", pytest.param("newer", marks=pytest.mark.heavy)])
def reports(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Reports:
    """xdist sets up a module's fixture in each worker that gets one of its tests, so the workers share a file."""
    shared = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent
    stored = shared / f"catalogue-{request.param}.json"
    with (shared / f"catalogue-{request.param}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stored.exists():
            stored.write_text(json.dumps(run_stages(tmp_path_factory.mktemp("catalogue"), request.param)))
    return json.loads(stored.read_text())


def is_expected(stage: str, line: str) -> bool:
    """The manual calls an ignored snapshot normal after a deploy."""
    return stage == "edited" and line.startswith("entity.snapshot_ignored ")


def complaints_about(program: Program, reports: Reports) -> list[str]:
    found = []
    for stage, report in reports.items():
        lines = [line for line in report["complaints"] if program.is_named_in(line) and not is_expected(stage, line)]
        found += [f"{stage}: {line}" for line in report["programs"][program.name]["errors"] + lines]
    return found


@pytest.mark.parametrize("program", CATALOGUE, ids=lambda program: program.name)
def test_a_correct_program_runs_unharmed_and_its_edit_is_seen(program: Program, reports: Reports) -> None:
    first, restarted, edited, fresh = (reports[stage]["programs"][program.name] for stage in STAGES)

    assert complaints_about(program, reports) == []
    assert not first["is_always_watched"]
    assert first["view"] == [first["query"]]
    assert "cannot be" not in first["uncovered"], "actorkit has failed to inspect a value"

    assert restarted["identity"] == first["identity"], "the same code has another identity"
    if first["has_snapshots"]:
        assert restarted["recoveries"] == 1, "the runner has not observed the recovery"
        assert restarted["replayed"] < BEFORE_RESTART, "the recovery used no snapshot"
    assert restarted["query_at_start"] == first["query"]
    assert restarted["view_at_start"] == first["view"]
    assert restarted["query"] == program.before
    assert restarted["view"] == [program.before]

    assert program.after != program.before, "the edit must change the result"
    assert fresh["query"] == program.after
    assert fresh["view"] == [program.after]
    assert edited["query_at_start"] == program.after, "the query is stale after the edit"
    assert edited["view_at_start"] == [program.after], "the view is stale after the edit"
    assert edited["view"] == [program.after]


@pytest.mark.parametrize("stage", STAGES)
def test_the_node_has_no_complaint_of_its_own(stage: str, reports: Reports) -> None:
    lines = reports[stage]["complaints"]
    assert [line for line in lines if not any(program.is_named_in(line) for program in CATALOGUE)] == []
    assert reports[stage]["stderr"] == ""


def test_the_runner_sees_a_recovery_without_a_snapshot(reports: Reports) -> None:
    assert reports["edited"]["renewed"] > 0
    assert reports["restarted"]["renewed"] == 0, "a view has found no snapshot"
    # The replay for a view is not kept if the state loops over a set.
    assert max(each["replayed"] for each in reports["edited"]["programs"].values()) >= len(CALLS)
