"""The errors of an agent's tools reach the log, and neither end the node nor hide a rejection."""

import subprocess
import sys

import pytest
from structlog.testing import capture_logs

from actorkit import Rejected
from tests.agents import kit
from tests.agents.kit import agent_of, model
from tests.compatibility.history import PROJECT
from tests.workflow.kit import effects, no_effects  # noqa: F401

pytestmark = pytest.mark.thorough


@pytest.fixture(params=["def", "async"])
def failure_of(actor_system, monkeypatch, request):
    """Returns a function that runs an agent whose tool raises an error, and returns the run's rejection."""

    async def run(error):
        def blocking() -> None:
            effects.append("tool")
            raise error

        async def awaiting() -> None:
            blocking()

        tool = {"def": blocking, "async": awaiting}[request.param]
        agent = agent_of(model((tool.__name__, {})), tools=[tool], attempts=3)
        monkeypatch.setattr(kit, "body", lambda _: agent.run("hi"))
        with pytest.raises(Rejected) as raised:
            await (await actor_system()).get(kit.any_run, "r")()
        return raised.value

    return run


async def test_the_first_and_the_last_error_log_their_tracebacks(failure_of):
    error = KeyError("email")
    with capture_logs() as lines:
        await failure_of(error)
    logged = [(line["attempt"], line["exc_info"]) for line in lines if line["event"] == "workflow.attempt_failed"]
    assert logged == [(1, error), (3, error)]


async def test_sys_exit_is_a_failed_attempt(failure_of):
    assert "sys.exit" in str(await failure_of(SystemExit(2)))
    assert effects.count("tool") == 3


PROGRAM = """
import asyncio, signal, sys
import actorkit
from tests.agents import kit

async def interrupted() -> None:
    signal.raise_signal(signal.SIGTERM)

agent = kit.agent_of(kit.model(("interrupted", {})), tools=[interrupted], attempts=1)
kit.body = lambda _: agent.run("hi")

async def main():
    async with actorkit.ActorSystem(shards=1, operations="") as system:
        await system.get(kit.any_run, "r")()

signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
asyncio.run(main())
"""


@pytest.mark.slow
def test_a_signal_handler_that_interrupts_a_tool_still_ends_the_process():
    ended = subprocess.run([sys.executable, "-c", PROGRAM], cwd=PROJECT, capture_output=True, text=True, timeout=100)
    assert ended.returncode == 3, ended.stderr


async def test_a_group_of_rejections_is_not_retried(failure_of):
    assert str(await failure_of(ExceptionGroup("", [Rejected("sold out")]))) == "sold out"
    assert effects.count("tool") == 1
