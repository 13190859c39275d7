"""A real Redis server."""

import subprocess
from contextlib import contextmanager

from tests.processes.ports import free_port
from tests.support.programs import required


@contextmanager
def redis_server(directory):
    """Yields the URL of a server that stores nothing."""
    program = required("redis-server")
    port = free_port()
    command = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE) as server:
        try:
            assert any(b"Ready to accept connections" in line for line in server.stdout)
            yield f"redis://127.0.0.1:{port}"
        finally:
            server.kill()
