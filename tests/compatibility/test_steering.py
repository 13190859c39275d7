"""A run that release 0.2.0 has left open can be steered, which locks that release out."""

from dataclasses import dataclass

import pytest

from actorkit import ActorSystem, Request, RunEnded
from tests.compatibility.history import unpack_release
from tests.compatibility.mixed_runs import ON_EACH_ENGINE, leave_open_run
from tests.compatibility.old_programs import OLD_NODE, old
from tests.compatibility.rolling_steps import rolling
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.old_release, *ON_EACH_ENGINE]


@dataclass
class Ping(Request[None]):
    pass


async def test_steering_the_run_of_an_old_node_keeps_that_node_out(tmp_path, url):
    released = unpack_release("0.2.0", tmp_path / "0.2.0")
    await leave_open_run(released, url)
    async with ActorSystem(url, name="new") as system:
        run = system.get(rolling, "open")
        await run.pause()

        async def is_paused():
            return (await run.status()).phase == "paused"

        await until(is_paused)
        await run.terminate()
        with pytest.raises(RunEnded):
            await run.ask(Ping())
    async with old(released, OLD_NODE, url) as node:
        assert not node.ready
        assert b"release_0_11" in node.said
