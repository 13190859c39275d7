"""Servers and the load generator as processes of their own."""

import json
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any

from bench.processes import free_port

__all__ = ["CONNECTIONS", "free_port", "load", "post", "process"]

CONNECTIONS = 64
START_MAX_S = 30.0


@contextmanager
def process(*arguments: str, port: int) -> Iterator[int]:
    """Runs a module until the block is left, and yields its process id. It serves on the port when the block begins."""
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen([sys.executable, "-m", *arguments], stdout=log, stderr=log)
        try:
            give_up_s = time.monotonic() + START_MAX_S
            while not serves(port):
                if process.poll() is not None or time.monotonic() > give_up_s:
                    log.seek(0)
                    raise RuntimeError(f"{arguments[0]} did not start: {log.read().decode()}")
                time.sleep(0.02)
            yield process.pid
        finally:
            process.terminate()
            process.wait()


def serves(port: int) -> bool:
    """Whether it is up, and ready as far as it says anything about that."""
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{port}/health/ready", timeout=1).close()
    except urllib.error.HTTPError as error:
        return error.code != HTTPStatus.SERVICE_UNAVAILABLE
    except OSError:
        return False
    return True


def load(port: int, path: str, bodies: list[Any], seconds: float, **options: Any) -> dict[str, float]:
    """What the load generator has seen, by default with ``CONNECTIONS``. ``load.generate`` has the options."""
    work = {"port": port, "path": path, "bodies": [json.dumps(body) for body in bodies]}
    done = subprocess.run(
        [sys.executable, "-m", "bench.http.load"],
        input=json.dumps({**work, "connections": CONNECTIONS, "seconds": seconds, **options}),
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    answer: dict[str, float] = json.loads(done.stdout)
    if answer["wrong"]:
        raise RuntimeError(f"{answer['wrong']} requests were not answered with 200")
    return answer


def post(port: int, path: str, body: Any) -> bytes:
    """The answer to one call."""
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}{path}", data=json.dumps(body).encode(), headers={"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request) as response:
        answer: bytes = response.read()
    return answer
