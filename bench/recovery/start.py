"""How long does a node of the capacity service take until it is ready, on SQLite, after an orderly stop?

From the start of its process, with its modules compiled, as after an installation.
"""

import compileall
import time
from pathlib import Path
from typing import Any

from bench.http.servers import free_port, process
from bench.measure import result, scratch

START_MAX_S = 1.0
ROUNDS = 15


def run() -> dict[str, Any]:
    """The first start makes the journal, and is not counted."""
    for package in ("actorkit", "examples"):
        compileall.compile_dir(Path(__file__).parents[2] / package, quiet=1)
    took_s: list[float] = []
    with scratch() as directory:
        for _ in range(ROUNDS + 1):
            port, begin_s = free_port(), time.perf_counter()
            options = "--http", f"127.0.0.1:{port}", "--journal", f"sqlite:///{directory}/start.db"
            with process("examples.capacity_service", "node", *options, port=port):
                took_s.append(time.perf_counter() - begin_s)
    return result("a node's start until it is ready", "s", took_s[1:], [START_MAX_S] * ROUNDS, target=1.0, at_most=True)
