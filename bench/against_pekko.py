"""Durable commands on PostgreSQL, against Apache Pekko Persistence (JDBC) on the same server, in turns.

``python -m bench.against_pekko``. It is not among the others, since it needs a JDK (17 or later) and Maven. Both reach
the server by TCP, store one event for each command, and reply when it is committed; the server syncs each commit.
Pekko is tuned (``pekko/application.conf``), warmed up, and takes no snapshots. Its typed entity waits for each commit
before it takes the next command, so the ratio on one entity depends on how fast the disk syncs.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Any

import asyncpg

import actorkit
from actorkit import ActorSystem
from bench.commands.durable_commands import COMMANDS_EACH, ENTITIES, IN_FLIGHT, commands
from bench.http.servers import free_port
from bench.measure import interleaved, result
from bench.pools import Counter
from tests.postgres import running_server

TARGET, TARGET_ONE = 1.0, 30.0
ROUNDS = 5
TURN_MS = 2_000
WARM_UP_MS = 30_000
PEKKO = Path(__file__).with_name("pekko")


def _libraries() -> list[str]:
    """Pekko's jars, which Maven fetches the first time."""
    with tempfile.TemporaryDirectory() as directory:
        shutil.copy(PEKKO / "pom.xml", directory)
        goal = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:build-classpath"
        subprocess.run(
            ["mvn", "-B", "-q", goal, "-Dmdep.outputFile=jars"], cwd=directory, stdout=sys.stderr, check=True
        )
        return Path(directory, "jars").read_text().split(os.pathsep)


def _their_tables(libraries: list[str]) -> str:
    """As the plugin ships them, without those for durable state."""
    with zipfile.ZipFile(next(jar for jar in libraries if "pekko-persistence-jdbc" in jar)) as plugin:
        statements = plugin.read("schema/postgres/postgres-create-schema-legacy.sql").decode().split(";")
    return ";".join(statement for statement in statements if "durable_state" not in statement)


async def _measure(port: int, libraries: list[str]) -> list[dict[str, Any]]:
    url = f"postgresql://127.0.0.1:{port}/postgres?user=postgres"
    connection = await asyncpg.connect(url)
    await connection.execute(_their_tables(libraries))
    java = await asyncio.create_subprocess_exec(
        *("java", "-XX:+UseParallelGC", "-Xms2g", f"-Dport={port}", "-cp", os.pathsep.join([str(PEKKO), *libraries])),
        *(str(PEKKO / "Counters.java"), str(ENTITIES)),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    replies = {"ours.record": 0, "public.journal": 0}

    async def ours(targets: list[Any]) -> float:
        replies["ours.record"] += IN_FLIGHT * COMMANDS_EACH
        return await commands(targets)

    async def theirs(entities: int, for_ms: int = TURN_MS) -> float:
        java.stdin.write(f"{entities} {IN_FLIGHT} {for_ms}\n".encode())
        line = await java.stdout.readline()
        assert line, "Pekko has ended: see above"
        count, took_ns = map(int, line.split())
        replies["public.journal"] += count
        return count / took_ns * 1e9

    try:
        await theirs(ENTITIES, WARM_UP_MS)
        async with ActorSystem(f"{url}&schema=ours") as system:
            pools = [system.get(Counter, f"pool-{number}") for number in range(ENTITIES)]
            many = await interleaved(lambda: ours(pools), lambda: theirs(ENTITIES), rounds=ROUNDS)
            await theirs(1, WARM_UP_MS // 3)
            one = await interleaved(lambda: ours(pools[:1]), lambda: theirs(1), rounds=ROUNDS)
        for table, count in replies.items():
            rows = await connection.fetchval(f"SELECT count(*) FROM {table}")
            assert rows == count, f"{table} has {rows:,} rows for {count:,} replies"
    finally:
        java.stdin.close()
        await java.wait()
        await connection.close()
    against = f"{IN_FLIGHT:,} in flight on PostgreSQL, against Pekko Persistence JDBC"
    return [
        result(f"durable commands, {ENTITIES:,} entities, {against}", "1/s", *many, target=TARGET),
        result(f"durable commands on one entity, {against}", "1/s", *one, target=TARGET_ONE),
    ]


def run() -> list[dict[str, Any]]:
    """Over many entities, and on one."""
    if missing := [program for program in ("java", "mvn") if shutil.which(program) is None]:
        sys.exit(f"This benchmark needs a JDK (17 or later) and Maven. Not on the PATH: {', '.join(missing)}.")
    libraries = _libraries()
    port = free_port()
    os.environ["PGPORT"] = str(port)  # For the server, and for pg_isready, by which its start is awaited.
    with running_server() as server:
        server.stop()
        server.options["listen_addresses"] = "127.0.0.1"
        server.start()
        return actorkit.run(_measure(port, libraries))


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
