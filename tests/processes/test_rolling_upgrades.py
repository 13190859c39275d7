"""Three releases of a program take turns on one journal, node by node and under load: no call fails."""

import os
from pathlib import Path

import pytest

from tests.processes.nodes import processes
from tests.processes.rolling_upgrades import CURIOUS, PURSES, Cluster, everything_was_done_once
from tests.support.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.name != "posix", reason="platform: ends nodes by SIGTERM"),
    pytest.mark.timeout(300),
]

STARRED = ["s1", "s2", "s3"]
"""These get an event that release 1 does not know."""


@pytest.mark.heavy
@pytest.mark.verifies("P16")
async def test_releases_follow_each_other_forward_and_back_and_no_call_fails(tmp_path: Path) -> None:
    async with processes(tmp_path, ["n1", "n2", "n3"], program=["tests.processes.purses"]) as nodes:
        cluster, last = Cluster(nodes), nodes[2]
        callers = cluster.callers
        await cluster.start()
        async with callers.at_work():
            await cluster.replace(2)
            assert [await callers.call(purse, "star") for purse in STARRED] == [1, 1, 1]

            await cluster.replace(1, *nodes.all[:2])
            sent: dict[str, int] = {}
            for purse in CURIOUS:
                for to in PURSES:
                    gift = await callers.ask(last, purse, "give", to, 1, 0, "for you", True)
                    if isinstance(gift, Exception):
                        # It lives at a node of release 1, which takes nothing that it does not know.
                        assert "503" in str(gift)
                        assert "unknown field" in str(gift)
                        break
                    sent[gift] = 1
            await cluster.replace(1, last)

            known = [*callers.gifts]
            await until(lambda: cluster.have_arrived(known), "what release 2 has sent in words of release 1 arrives")
            assert sent.keys() - await cluster.arrived(), "what release 1 does not know waits"
            for purse in STARRED:
                why = str(await callers.ask(last, purse, "balance"))
                assert "RecoveryFailed" in why
                assert "newer program wrote" in why

            await cluster.replace(2)
            assert [await callers.call(purse, "star") for purse in STARRED] == [2, 2, 2]
            await until(lambda: cluster.have_arrived(sent), "what release 1 did not know arrives")
            callers.gifts |= sent
            await cluster.replace(3)
        assert callers.failures == []
        await everything_was_done_once(nodes, callers, versions={1, 2})
