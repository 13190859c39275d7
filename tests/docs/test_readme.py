"""What the README shows works as it stands there, and the pages in docs/ say what is true."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from actorkit.journal.sqlite import SqliteJournal
from examples.capacity_service.http.tokens import decode_writes
from tests.capacity_service.service import serving, settings
from tests.docs.pages import blocks, shell

PROJECT = Path(__file__).parents[2]
README = (PROJECT / "README.md").read_text()
SERVICE = (PROJECT / "examples" / "capacity_service" / "README.md").read_text()
FULL_SERVICE = SERVICE.partition("\n## A service in one file\n")[0]
SHELL_BLOCKS = re.findall(r"^```sh\n(.*?)^```$", FULL_SERVICE, re.MULTILINE | re.DOTALL)
PYTHON_BLOCKS = re.findall(r"^```python\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
TUTORIAL = (PROJECT / "docs" / "tutorials" / "entities.md").read_text()
WORKFLOW_BLOCKS = blocks("tutorials/workflows.md")
TUTORIAL_BLOCKS = re.findall(r"^```python\n(.*?)^```$", TUTORIAL, re.MULTILINE | re.DOTALL)


def output_of(block: str, directory: Path) -> dict[str, str]:
    """What a script printed, as ``name: value`` lines."""
    script = directory / "readme.py"
    is_first = not any(directory.glob("*.db"))
    script.write_text(block)
    environment = {**os.environ, "PYTHONPATH": str(PROJECT)}
    command = [sys.executable, str(script)]
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert not re.search(r"\b(cluster|leases|remoting)\.", done.stderr), "a process alone has nothing to say of others"
    logged = [line for line in done.stderr.splitlines() if not re.search(r"\[info +\] readmodel\.", line)]
    if is_first:
        assert "journal.created" in logged.pop(0)
    assert logged == []
    return dict(line.split(": ", 1) for line in done.stdout.splitlines() if ": " in line)


@pytest.mark.verifies("P3")
def test_the_hello_world_runs_as_written_and_remembers(tmp_path: Path) -> None:
    [block] = PYTHON_BLOCKS
    first, second, third = (output_of(block, tmp_path) for _ in range(3))
    assert first["free"] == "{'gpu-a100': 4}"
    assert second["free"] == third["free"] == "{'gpu-a100': 1}"
    assert third["rejected"] == "sold out"
    assert first["keyed"] == second["keyed"] == third["keyed"] == "1"


@pytest.mark.slow
def test_the_tutorial_runs_as_written_and_goes_on_where_it_was(tmp_path: Path) -> None:
    block, _ = TUTORIAL_BLOCKS
    runs = [output_of(block, tmp_path) for _ in range(2)]
    assert [run["now"] for run in runs] == ["150", "300"]
    for printed in runs:
        assert printed["then"] == "100"
        assert printed["rejected"] == "the account is closed {'balance': 0}"


@pytest.mark.slow
async def test_a_hold_of_the_tutorial_is_released_although_nothing_ran_when_it_was_over(tmp_path: Path) -> None:
    _, block = TUTORIAL_BLOCKS
    for _ in range(2):
        assert output_of(block, tmp_path)["the hold has been released"] == "ann has 100"
    journal = SqliteJournal(tmp_path / "wallets.db")
    await journal.open(None)
    try:
        events = await journal.read_stream("Wallet/ann", after=0, limit=100)
        received = [event.type for event in await journal.read_stream("Wallet/bob", after=0, limit=100)]
    finally:
        await journal.close()
    held, released = ([event.time_us for event in events if event.type == type] for type in ("Held", "Released"))
    # It was over after 0.5 s, and for a second after that there was no process that could have done it.
    assert [end - begin > 1_000_000 for begin, end in zip(held, released, strict=True)] == [True, True]
    assert received == ["Moved", "Moved"]


@pytest.mark.slow
def test_the_workflow_of_the_guide_runs_as_written_and_is_the_same_run_the_next_time(tmp_path: Path) -> None:
    [block] = WORKFLOW_BLOCKS
    first, second = (output_of(block, tmp_path) for _ in range(2))
    assert first == second == {"rejected": "the card was declined", "free": "98"}


@pytest.mark.thorough
@pytest.mark.skipif(shutil.which("curl") is None, reason="the README's requests are made with curl")
async def test_a_reader_reserves_reads_and_releases_with_the_lines_of_the_readme(tmp_path: Path) -> None:
    [block] = [block for block in blocks("../README.md", "sh") if "curl" in block]
    async with serving(settings(tmp_path)) as client:
        script = re.sub(r"\b808[012]\b", client.base.rpartition(":")[2], block)
        printed = await asyncio.to_thread(shell, script, tmp_path)
    created, reserved, availability, released = map(json.loads, printed.splitlines())
    [shown] = availability["pools"]
    remaining = [answer["remaining"] for answer in (created, reserved, shown, released)]
    assert remaining == [8, 5, 5, 8]
    assert "The answers show {}, {}, {} and {} units".format(*remaining) in README


@pytest.mark.thorough
@pytest.mark.skipif(shutil.which("curl") is None, reason="the README's requests are made with curl")
async def test_the_requests_in_the_services_readme_work_as_written(tmp_path: Path) -> None:
    lines = [line for line in "".join(SHELL_BLOCKS).splitlines() if re.search("curl|^token=|^rpc ", line)]
    endless = [line for line in lines if line.startswith("curl -N")]
    assert len(endless) == 1
    lines = [f"{line}; echo" for line in lines if line not in endless]
    async with serving(settings(tmp_path)) as client:
        script = re.sub(r"http://127\.0\.0\.1:808\d", client.base, "\n".join(lines)) + '\necho "$token"'
        printed = await asyncio.to_thread(shell, script, tmp_path)
    *answers, token = printed.split()
    made, reserved, released, available, *checkout, listed, shown, _, both, freed = map(json.loads, answers)
    assert [each["remaining"] for each in (made, reserved, released)] == [8, 5, 6]
    assert available["pools"][0]["pool_id"] == "gpu-a100"
    assert [each["remaining"] for each in (*both["reservations"], *freed["releases"])] == [4, 0, 5, 1]
    _, stay, later, free, _, held, extended, confirmed, spared, _, moved, restocked, closed = checkout
    assert stay["remaining"] == 0
    assert later["slots"] == ["2099-08-02", "2099-08-03"]
    assert [pool["slots"] for pool in free["pools"]] == [{"2099-08-01": {"capacity": 1, "remaining": 1}}]
    assert extended["expires_at"] > held["expires_at"]
    assert confirmed["confirmed"]
    assert spared["released"] == 0
    assert [each["reservation_id"] for each in listed["reservations"]] == [moved["reservation_id"]]
    assert restocked["remaining"] == 3
    assert closed["closed"]
    assert [pool["pool_id"] for pool in shown["pools"]] == ["gpu-a100", "hotel", "tuesday"]
    gpus = shown["pools"][0]
    assert gpus["remaining"] == 5
    assert decode_writes(token) == [("gpu-a100", gpus["version"])]
