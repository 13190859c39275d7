"""``actorkit worker``, ``actorkit node --serve``, and a script with a ``Worker``."""

# ruff: noqa: ASYNC240

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

from actorkit import ActorSystem
from actorkit.cli.main import main
from tests.support.waiting import until
from tests.workers import slot_steps as steps
from tests.workers.slot_kit import STEPS, are_dead

JOURNAL = "sqlite:///journal.db"
COMMAND = [sys.executable, "-c", "from actorkit.cli.main import main; main()"]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))


@contextmanager
def running(command, *options):
    arguments = [
        *COMMAND,
        command,
        STEPS,
        "--journal",
        JOURNAL,
        "--serve",
        "slot-tests=1",
        "--operations=",
        "--grace-s=600",
        *options,
    ]
    with open("log", "w") as log, subprocess.Popen(arguments, stderr=log, start_new_session=True) as process:
        try:
            yield process
        finally:
            process.kill()
            print(Path("log").read_text())


async def logged(event):
    await until(lambda: f'"{event}"' in Path("log").read_text(), event)


async def started(system, *args):
    await system.get(steps.slot_blocks, "1").start(*args)
    await until(Path("pids").exists)
    return [int(pid) for pid in Path("pids").read_text().split()]


async def exit_status(process):
    await until(lambda: process.poll() is not None)
    return process.returncode


@pytest.mark.slow
@pytest.mark.heavy_cases("node")
@pytest.mark.parametrize("command", ["worker", "node"])
async def test_ctrl_c_lets_a_step_finish(command):
    """https://github.com/celery/celery/issues/3631"""
    async with ActorSystem(JOURNAL) as system:
        with running(command) as process:
            await logged(f"{command}.started")
            pids = await started(system, "polls")
            os.killpg(process.pid, signal.SIGINT)
            await logged(f"{command}.stopping")
            Path("finish").touch()
            assert await exit_status(process) == 0
        assert await system.get(steps.slot_blocks, "1").result() is None
    assert are_dead(pids)


@pytest.mark.slow
async def test_a_second_signal_ends_the_grace_period():
    async with ActorSystem(JOURNAL) as system:
        with running("worker", "--kill-after-s=0") as process:
            pids = await started(system, "gil", True)
            process.terminate()
            await logged("worker.stopping")
            process.terminate()
            assert await exit_status(process) == 0
    assert are_dead(pids)


@pytest.mark.slow
async def test_slots_and_their_programs_die_with_a_killed_worker():
    """https://github.com/celery/celery/issues/3084"""
    async with ActorSystem(JOURNAL) as system:
        with running("worker") as process:
            pids = await started(system, "gil", True)
            os.killpg(process.pid, signal.SIGKILL)
            await until(lambda: are_dead(pids))


SCRIPT = """
import os
import actorkit

@actorkit.step(on=actorkit.Workers("script"))
def where() -> str:
    return os.environ["ACTORKIT_SLOT"]

async def main():
    async with actorkit.ActorSystem() as system, actorkit.Worker(system, {"script": 1}, modules=["__main__"]):
        await system.get(where, "1").start()
        print("slot", await system.get(where, "1").result())

if CONDITION:
    actorkit.run(main())
"""


@pytest.mark.slow
@pytest.mark.heavy_cases("True-*")
@pytest.mark.parametrize(("condition", "printed"), [("__name__ == '__main__'", "slot 0"), ("True", "starts a Worker")])
def test_a_script_serves_its_own_steps(condition, printed):
    Path("script.py").write_text(SCRIPT.replace("CONDITION", condition))
    done = subprocess.run([sys.executable, "script.py"], capture_output=True, text=True, timeout=100, check=False)
    assert printed in done.stdout + done.stderr


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ([], "--serve"),
        (["--serve=gpu=0"], "gpu=0"),
        (["--serve=gpu", "--serve=gpu=2"], "once"),
        (["--serve=gpu", "--journal=memory://"], "memory"),
        (["--serve=gpu", f"--tls-key={__file__}"], "--tls-certificate"),
        (["--serve=gpu", *(f"--tls-{name}={__file__}" for name in ("key", "certificate", "authority"))], "PEM"),
    ],
)
def test_mistakes_are_usage_errors(options, named):
    result = CliRunner().invoke(main, ["worker", "jobs", "--journal", JOURNAL, *options])
    assert result.exit_code == 2
    assert named in result.output
