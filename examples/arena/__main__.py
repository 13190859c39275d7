"""``python -m examples.arena [PORT PORT]``: two nodes, on ports 8001 and 8002. Enter restarts the next one."""

import itertools
import subprocess
import sys
import sysconfig

ACTORKIT = f"{sysconfig.get_path('scripts')}/actorkit"
NODE = "node examples.arena.room --api examples.arena.web:app --journal sqlite:///arena.db --shards 16"


def start(port: str) -> subprocess.Popen[bytes]:
    print(f"Starting the node of http://127.0.0.1:{port}", flush=True)
    command = [ACTORKIT, *NODE.split(), "--http", f"127.0.0.1:{port}"]
    # In a session of its own, a node gets only this process's signal, and not the terminal's too.
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)  # noqa: S603 - our own program


if __name__ == "__main__":
    nodes = {port: start(port) for port in sys.argv[1:] or ["8001", "8002"]}
    try:
        for port, _ in zip(itertools.cycle(nodes), sys.stdin):
            nodes[port].terminate()
            nodes[port].wait()
            nodes[port] = start(port)
    except KeyboardInterrupt:
        pass
    finally:
        for node in nodes.values():
            node.terminate()
            node.wait()
