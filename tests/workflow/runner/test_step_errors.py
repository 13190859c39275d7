"""A step's errors reach the log, and neither end the node nor hide a rejection."""

import asyncio
import io
import json
import subprocess
import sys

import pytest
from structlog.testing import capture_logs

from actorkit import HoldRun, Rejected, Retry, Run, StepFailed, Worker, Workers, dependency, logs, step, workflow
from tests.workflow.kit import assert_names, effects, no_effects, reaches, settings  # noqa: F401

script = []
"""What the next attempts raise. The last error repeats."""


def fail_as_scripted():
    effects.append("attempt")
    raise script[min(len(effects), len(script)) - 1]


@step(attempts=4, retry=Retry(first_s=60))
async def errors_async(password: str = "") -> None:
    fail_as_scripted()


@step(attempts=4)
def errors_def() -> None:
    fail_as_scripted()


@step(attempts=4, on=Workers("step-errors"))
async def errors_pooled_async() -> None:
    fail_as_scripted()


@step(attempts=4, on=Workers("step-errors"))
def errors_pooled_def() -> None:
    fail_as_scripted()


each_kind = pytest.mark.parametrize(
    "kind", [errors_async, errors_def, errors_pooled_async, errors_pooled_def], ids=lambda kind: kind.name
)


async def failure_of(actor_system, kind, *errors):
    script[:] = errors
    system = await actor_system()
    async with Worker(system, {"step-errors": 1}, grace_s=0):
        with pytest.raises(Rejected) as raised:
            await system.get(kind, "j")()
    return raised.value


def failures(lines):
    return [line for line in lines if line["event"] == "workflow.attempt_failed"]


@pytest.mark.parametrize("kind", [errors_async, errors_def], ids=["async", "def"])
async def test_the_first_failure_and_a_new_class_of_error_log_their_tracebacks(actor_system, kind):
    with capture_logs() as lines:
        await failure_of(actor_system, kind, OSError("down"), OSError("still down"), KeyError("email"))
    assert [(line["attempt"], line["exc_info"]) for line in failures(lines)] == [(1, script[0]), (3, script[2])]


@pytest.mark.parametrize("as_json", [False, True])
async def test_a_traceback_has_the_members_of_a_group_and_no_variables(actor_system, as_json):
    stream, password = io.StringIO(), "-".join(["top", "secret"])  # Tracebacks quote the source
    logs.configure(json=as_json, stream=stream)
    script[:] = [ExceptionGroup("checks", [KeyError("email"), ExceptionGroup("inner", [OSError("down")])])]
    with pytest.raises(StepFailed, match=r"KeyError: 'email'.*OSError: down"):
        await (await actor_system()).get(errors_async, "j")(password)
    assert_names(stream.getvalue(), "KeyError: 'email'", "OSError: down", "fail_as_scripted")
    assert password not in stream.getvalue()
    if as_json:
        assert len(failures(map(json.loads, stream.getvalue().splitlines()))) == 1


async def test_a_burst_of_failures_formats_few_tracebacks(actor_system):
    script[:] = [HoldRun("revoked")]
    system = await actor_system()
    with capture_logs() as lines:
        await asyncio.gather(*(system.get(errors_def, str(number)).start() for number in range(30)))
        await asyncio.sleep(61)
        await system.get(errors_def, "later").start()
        await asyncio.sleep(1)
    assert ["exc_info" in line for line in failures(lines)] == [True] * 10 + [False] * 20 + [True]
    assert all(__file__ in line["why"] for line in failures(lines))


@each_kind
async def test_sys_exit_is_a_failed_attempt(actor_system, kind):
    failure = await failure_of(actor_system, kind, SystemExit(2))
    assert failure.error_type == "SystemExit"
    assert_names(str(failure), "SystemExit: 2", "sys.exit", "standalone_mode=False")
    assert len(effects) == 4


@dependency
def errors_exiting() -> str:
    sys.exit("no configuration")


@step(attempts=1)
async def errors_dependent() -> str:
    return await errors_exiting.get()


async def test_sys_exit_in_a_dependency_is_a_failed_attempt(actor_system):
    assert_names(str(await failure_of(actor_system, errors_dependent)), "errors_exiting", "no configuration")


PROGRAM = """
import asyncio, signal, sys
import actorkit

@actorkit.step(attempts=1)
async def interrupted() -> None:
    signal.raise_signal(signal.SIGTERM)

async def main():
    async with actorkit.ActorSystem(shards=1, operations="") as system:
        await system.get(interrupted, "j")()

signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
asyncio.run(main())
"""


@pytest.mark.slow
def test_a_signal_handler_that_interrupts_a_step_still_ends_the_process(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    ended = subprocess.run([sys.executable, "program.py"], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert ended.returncode == 3, ended.stderr


OPENING_PROGRAM = """
import asyncio, signal, sys
import actorkit

@actorkit.dependency
async def model() -> str:
    signal.raise_signal(signal.SIGTERM)
    return "loaded"

@actorkit.step(attempts=1)
async def predict() -> str:
    return await model.get()

async def main():
    async with actorkit.ActorSystem(shards=1, operations="") as system:
        await system.get(predict, "j")()

signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
asyncio.run(main())
"""


@pytest.mark.slow
def test_a_signal_handler_that_interrupts_a_dependency_still_ends_the_process(tmp_path):
    (tmp_path / "program.py").write_text(OPENING_PROGRAM)
    ended = subprocess.run([sys.executable, "program.py"], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert ended.returncode == 3, ended.stderr


@each_kind
async def test_a_group_of_rejections_is_its_first_rejection(actor_system, kind):
    group = ExceptionGroup("", [ExceptionGroup("", [Rejected("lamp")]), Rejected("desk")])
    rejection = await failure_of(actor_system, kind, group)
    assert type(rejection) is Rejected
    assert str(rejection) == "lamp"
    assert len(effects) == 1


async def test_a_rejection_hides_no_other_error_of_its_group(actor_system):
    mixed, pure = ExceptionGroup("", [Rejected("lamp"), OSError("down")]), ExceptionGroup("", [Rejected("lamp")])
    with capture_logs() as lines:
        assert str(await failure_of(actor_system, errors_def, mixed, pure)) == "lamp"
    assert [line["exc_info"] for line in failures(lines)] == [mixed]


@step
async def errors_slow(seconds: float) -> None:
    await asyncio.sleep(seconds)


async def test_the_status_names_a_wait_for_a_slot(actor_system):
    system = await actor_system(settings=settings(functions_max=1))
    first, second = system.get(errors_slow, "1"), system.get(errors_slow, "2")
    await first.start(100)
    await second.start(100)
    await asyncio.sleep(50)
    assert (await first.status()).waiting_for == ()
    assert_names(*(await second.status()).waiting_for, "functions_max", "errors_slow")
    await asyncio.sleep(100)
    assert (await second.status()).waiting_for == ()


@workflow
async def errors_with_io(run: Run, driver: str) -> None:
    if driver == "thread":
        await asyncio.get_running_loop().create_future()
    await script[0]


@pytest.mark.parametrize("driver", ["thread", "loop"])
async def test_io_in_the_function_is_held_with_the_remedy(actor_system, driver):
    script[:] = [asyncio.get_running_loop().create_future()]
    run = (await actor_system()).get(errors_with_io, "r")
    await run.start(driver)
    assert_names((await reaches(run, "held")).why, "I/O", "@step")
