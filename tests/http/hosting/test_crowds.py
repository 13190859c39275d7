"""A host runs the requests that arrive together stage by stage, which takes less CPU."""

import asyncio

from actorkit import ActorSystem
from actorkit.http.hosting.host import Host, HostOptions
from actorkit.http.rules import NO_RULES


async def test_requests_that_never_wait_are_a_crowd_if_they_arrive_together(monkeypatch):
    host = Host(ActorSystem(), HostOptions(), NO_RULES)
    loop = asyncio.get_running_loop()

    async def request(at_s):
        with monkeypatch.context() as patch:
            patch.setattr(loop, "time", lambda: at_s)
            task = host.begin_request()
        has_crowd = host.has_crowd
        host.end_request(task)
        return has_crowd

    assert await asyncio.gather(request(1.0), request(1.0), request(1.1)) == [False, True, False]
