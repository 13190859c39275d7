"""A real HAProxy on loopback, with one part of deploy/haproxy.cfg."""

import asyncio
import re
import socket
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.programs import required
from tests.support.waiting import until

CONFIGURATION = Path(__file__).parents[2] / "deploy" / "haproxy.cfg"
PARTS = {"api": "entity_owners", "capacity_service": "pool_owners"}
COPIES = """
    http-response set-header Test-Node %s
    http-response set-header Test-Served-By %[res.hdr(Served-By)]
    http-response set-header Test-Owner %[res.hdr(Entity-Owner)]%[res.hdr(Pool-Owner)]
    stats uri /test-stats
"""
"""Shows the test what the configuration hides from clients. It changes no routing."""


def reserved_port(stack):
    """Return a port that stays reserved: a bound socket that does not listen lets a server bind it too."""
    reserved = stack.enter_context(socket.socket())
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    return reserved.getsockname()[1]


def configuration(part, ports, shrink):
    """Return the shared sections and one part, with its limits on connections divided by ``shrink``.

    ``ports`` maps every port that the part names to one of the test's.
    """
    sections = re.split(r"^(?=global|defaults|backend|listen)", CONFIGURATION.read_text(), flags=re.MULTILINE)
    kept = ("global", "defaults", f"backend {PARTS[part]}", f"listen {part}")
    text = "".join(section for section in sections if section.startswith(kept))
    text = re.sub(r"(maxconn|CLIENTS_MAX) (\d+)", lambda found: f"{found[1]} {int(found[2]) // shrink}", text)
    return re.sub(r"(127\.0\.0\.1:| port )(\d+)", lambda found: f"{found[1]}{ports[int(found[2])]}", text) + COPIES


@asynccontextmanager
async def haproxy(directory, part, ports, shrink=20):
    """Yield HAProxy's URL. With the default of ``shrink``, it takes 200 clients and needs under 1,024 open files."""
    file = directory / "haproxy.cfg"
    file.write_text(configuration(part, ports, shrink))
    command = [required("haproxy"), "-W", "-db", "-f", file, "-p", directory / "haproxy.pid"]
    with (directory / "haproxy.log").open("w") as log:
        started = await asyncio.create_subprocess_exec(*command, cwd=directory, stderr=log)
    port = int(re.search(r"bind 127\.0\.0\.1:(\d+)", file.read_text())[1])

    def listens():
        assert started.returncode is None, (directory / "haproxy.log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        await until(listens)
        yield f"http://127.0.0.1:{port}"
    finally:
        if started.returncode is None:
            started.terminate()
        await started.wait()
