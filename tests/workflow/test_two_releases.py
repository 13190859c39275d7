"""Runs that a release starts and the working tree finishes, and the other way round."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from tests.compatibility.history import PREVIOUS_RELEASE, PROJECT, python_for, unpack_release

pytestmark = pytest.mark.slow


def play(release, directory, part, program="two_releases.py"):
    done = subprocess.run(
        [python_for(release), Path(__file__).with_name(program), f"sqlite:///{directory}/runs.db", part],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(release)},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.old_release
def test_runs_of_0_1_1_continue_under_the_rules_that_they_began_with(tmp_path):
    released = unpack_release("0.1.1", tmp_path / "0.1.1")
    assert play(released, tmp_path, "start") == [["child compensated", "first", "nag", "refund"], []]
    assert play(PROJECT, tmp_path, "signal") == [[], ["refused", "done", "done"]]
    assert play(PROJECT, tmp_path, "finish") == [[], ["no", ["last"], "last"]]


@pytest.mark.old_release
def test_runs_of_0_2_0_are_finished(tmp_path):
    released = unpack_release("0.2.0", tmp_path / "0.2.0")
    assert play(released, tmp_path, "start") == [["child compensated", "first", "nag"], []]
    assert play(PROJECT, tmp_path, "signal") == [[], ["refused", "done", "done"]]
    assert play(PROJECT, tmp_path, "finish") == [[], ["no", ["first", "last"], "last"]]


@pytest.mark.parametrize("starts", ["the release", "the working tree"])
@pytest.mark.parametrize("release", [PREVIOUS_RELEASE])
def test_a_release_and_the_working_tree_finish_the_runs_of_each_other(tmp_path, release, starts):
    released = unpack_release(release, tmp_path / release)
    first, second = (released, PROJECT) if starts == "the release" else (PROJECT, released)
    assert play(first, tmp_path, "start") == [["child compensated", "first", "nag"], []]
    assert play(second, tmp_path, "signal") == [[], ["refused", "done", "done"]]
    assert play(first, tmp_path, "finish") == [[], ["no", ["first", "last"], "last"]]


@pytest.mark.old_release
def test_open_runs_of_0_7_0_finish_as_they_would_have(tmp_path):
    released = unpack_release("0.7.0", tmp_path / "0.7.0")
    assert play(released, tmp_path, "start", "changed_rules.py") == [["2.66", "cancelled"], ["waiting"] * 4]
    [key], _ = play(PROJECT, tmp_path, "continue", "changed_rules.py")
    assert play(PROJECT, tmp_path, "finish", "changed_rules.py") == [[key], ["expired", "2.66", "went on", "renewed"]]


@pytest.mark.old_release
def test_open_runs_of_0_9_0_finish_as_they_would_have(tmp_path):
    released = unpack_release("0.9.0", tmp_path / "0.9.0")
    effects, phases = play(released, tmp_path, "start", "stricter_rules.py")
    assert effects == ["billed"]
    assert set(phases.values()) == {"waiting"}
    effects, phases = play(PROJECT, tmp_path, "finish", "stricter_rules.py")
    assert effects == ["shipped", "went on"]
    assert phases == {"drops": "done", "reuses": "done", "splits": "refused", "abandons": "done"}


@pytest.mark.parametrize("starts", ["the release", "the working tree"])
def test_the_previous_release_and_the_working_tree_keep_the_replay_rules_of_each_other(tmp_path, starts):
    first = unpack_release(PREVIOUS_RELEASE, tmp_path / "released")
    second = PROJECT
    if starts == "the working tree":
        first, second = second, first
    effects, phases = play(first, tmp_path, "start", "stricter_rules.py")
    assert effects == ["billed"]
    assert phases == {"drops": "held", "reuses": "waiting", "splits": "waiting", "abandons": "waiting"}
    effects, phases = play(second, tmp_path, "finish", "stricter_rules.py")
    assert effects == ["went on"]
    assert phases == {"drops": "held", "reuses": "held", "splits": "stuck", "abandons": "done"}
