"""The Kafka sink against a real broker on loopback, which Maven fetches."""

import asyncio
import shutil
import subprocess

import pytest

from actorkit import ActorSystem
from actorkit.projection import Projections, ProjectionSettings, on
from actorkit.projection.kafka import CloudEvent, KafkaSink
from tests.processes.ports import free_port
from tests.projection.boxes import Box, Other, Put
from tests.projection.kit import cli

pytestmark = [pytest.mark.long, pytest.mark.dependency("aiokafka")]

POM = """<project><modelVersion>4.0.0</modelVersion><groupId>t</groupId><artifactId>t</artifactId><version>1</version>
<dependencies><dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId>
<version>4.1.0</version></dependency></dependencies></project>"""


class Boxes(KafkaSink, topic="boxes", events=[Other]):
    @on(Put)
    def put(self, event: Put) -> CloudEvent | None:
        return None if event.what == "private" else CloudEvent("com.example.put", {"n": event.number})


SINK = None


@pytest.mark.timeout(600)
async def test_a_topic_survives_a_killed_broker_and_a_lost_one_is_refilled(tmp_path, monkeypatch):
    port, controller, java = free_port(), free_port(), ["java", "-XX:TieredStopAtLevel=1", "-cp", "lib/*"]
    (tmp_path / "pom.xml").write_text(POM)
    (tmp_path / "config").write_text(
        f"process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@127.0.0.1:{controller}\n"
        f"listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}\n"
        f"controller.listener.names=CONTROLLER\nlog.dirs={tmp_path}/data\nnum.partitions=3\n"
    )

    def start(*, empty):
        if empty:
            shutil.rmtree(tmp_path / "data", ignore_errors=True)
            format = ["kafka.tools.StorageTool", "format", "-t", "MkU3OEVBNTcwNTJENDM2Qg", "-c", "config"]
            subprocess.run([*java, *format], cwd=tmp_path, check=True)
        return subprocess.Popen([*java, "kafka.Kafka", "config"], cwd=tmp_path)

    async def restart(*, empty):
        broker.kill()
        broker.wait()
        return await asyncio.to_thread(start, empty=empty)

    async def write():
        await asyncio.gather(*(system.get(Box, str(n % 20)).put(n) for n in range(200)))

    fetch = ["mvn", "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=lib"]
    await asyncio.to_thread(subprocess.run, fetch, cwd=tmp_path, check=True)
    journal, url, sink = f"sqlite:///{tmp_path}/j.db", f"sqlite:///{tmp_path}/t.db", Boxes(f"127.0.0.1:{port}")
    monkeypatch.setitem(globals(), "SINK", sink)
    verify = url, "verify", f"{__name__}:SINK", "--journal", journal
    broker, settings = start(empty=True), ProjectionSettings(tell_timeout_s=5)
    try:
        async with ActorSystem(journal) as system, Projections(system, url, [sink], settings=settings) as sinks:
            await system.get(Box, "a").put(1, "private")
            await system.get(Box, "a").other(1)
            await sinks.caught_up(sink)
            await write()
            broker = await restart(empty=False)
            await write()
            await sinks.caught_up(sink)
            result = await cli(*verify)
            assert (result.exit_code, result.output[:19]) == (0, "401 events compared"), result.output
            assert "delay exceeds" in (await cli(*verify, "--lag-max", "0.1")).output
            broker = await restart(empty=True)
            await write()
            await sinks.caught_up(sink)
            assert "is missing" in (await cli(*verify)).output
            await cli(url, "rebuild", "boxes", "--yes")
            result = await cli(*verify)
            assert (result.exit_code, result.output[:19]) == (0, "601 events compared"), result.output
    finally:
        broker.kill()
        broker.wait()
