"""The nodes of the Compose file, and ways to run and query their processes."""

import subprocess
from contextlib import contextmanager, suppress

import aiohttp
import yaml

from tests.alerts.prometheus import DEPLOY

SERVICES = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
NODES = {name: service for name, service in SERVICES.items() if "hostname" in service}


@contextmanager
def running(command, log, **options):
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output, **options) as process:
        try:
            yield process
        finally:
            process.kill()


async def answer(url):
    """The status and the body; ``None`` while nobody listens."""
    with suppress(aiohttp.ClientConnectionError):
        async with aiohttp.ClientSession() as http, http.get(url) as response:
            return response.status, await response.text()
