"""The benchmark of snapshot intervals and actors, at a tiny size and without Ray."""

import ast
import json
import pickle
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench import measure as shared
from bench.report import with_python, workloads
from bench.report.driver import WrongResultError, time_run
from bench.report.experiments import Sizes, measure
from bench.report.section import section

pytestmark = pytest.mark.heavy

PROJECT = Path(__file__).parents[2]
TINY = Sizes(
    bank_events=250,
    intervals=(100, 0),
    shipping_events=60,
    ships=(3,),
    shipping_interval=10,
    wave_events=20,
    sequential_events=10,
    sequential_interval=5,
)


@pytest.mark.slow
async def test_actorkit_and_plain_python_agree_and_the_section_renders(tmp_path, monkeypatch):
    monkeypatch.setattr(shared, "RESULTS", tmp_path)
    (tmp_path / "ray.py").write_text("raise ImportError('hidden by the test')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    # The driver raises unless both give the replies and states of the rules.
    results = json.loads(json.dumps(await measure(TINY)))

    for name in ("actorkit", "python"):
        assert [point["runs"][name][0]["snapshots"] for point in results["bank"]] == [2, 0]
    text = section(results, tmp_path / "images")
    assert "**Ray is missing:** it could not be imported" in text
    assert "as long as Ray" not in text
    assert "all programs ran on Python 3.15" in text
    for file in ("report-figure-3.svg", "report-figure-4.svg"):
        assert f"({file})" in text
        assert "actorkit" in ElementTree.parse(tmp_path / "images" / file).getroot().itertext()

    # With invented times for Ray, the ratios follow the numbers.
    points = results["bank"] + results["shipping"] + results["sequential"]
    for point, factor in zip(points, (10, 2, 8, 0.5), strict=True):
        [ours] = point["runs"]["actorkit"]
        point["runs"]["ray"] = point["runs"]["ray_batched"] = [{**ours, "total_s": ours["total_s"] * factor}]
    results["versions"] |= {"Python": "3.15.1", "Ray's Python": "3.14.8"}
    text = section({**results, "missing": {}}, tmp_path / "images")
    assert "actorkit and plain Python ran on Python 3.15.1, and Ray on 3.14.8." in text
    assert "Figure 3: actorkit takes 0.100 to 0.500 times as long as Ray." in text
    assert "One request at a time: actorkit takes 2.00 times as long as Ray." in text


WITH_THE_STAND_IN = """
import asyncio, pickle, sys, tempfile
from pathlib import Path

from bench.report import stand_in

sys.modules["actorkit"] = stand_in
from bench.report import driver, ray_side, with_python

for workload in pickle.load(sys.stdin.buffer):
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(driver.time_run(with_python.start, workload, Path(directory)))
for name, module in sys.modules.copy().items():
    if name.startswith(("actorkit", "bench", "examples")):
        print(module.__file__)
"""


@pytest.mark.slow
def test_rays_side_gets_the_same_results_without_actorkit_and_has_no_lazy_import():
    bank = workloads.bank(250, 100, 20)
    assert "bank-overdraft" in bank.replies
    job = pickle.dumps([bank, workloads.shipping(60, 3, 10, 20)])

    output = subprocess.check_output([sys.executable, "-c", WITH_THE_STAND_IN], input=job, cwd=PROJECT)

    files = [Path(line) for line in output.decode().splitlines()]
    assert PROJECT / "examples" / "bank" / "rules.py" in files
    for file in files:
        is_lazy = any(getattr(node, "is_lazy", False) for node in ast.walk(ast.parse(file.read_text())))
        assert not is_lazy, f"Ray imports {file} on Python 3.14, which has no `lazy import`."


@pytest.mark.slow
async def test_a_wrong_reply_fails_the_run(tmp_path):
    workload = workloads.bank(20, 0, 10)

    with pytest.raises(WrongResultError, match="Request 0 returned"):
        await time_run(with_python.start, replace(workload, replies=[-1, *workload.replies[1:]]), tmp_path)


async def test_events_that_were_not_stored_fail_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(with_python.LoggedActors, "commit", lambda self: None)

    with pytest.raises(WrongResultError, match="ship-0 recovered"):
        await time_run(with_python.start, workloads.shipping(20, 2, 5, 10), tmp_path)
