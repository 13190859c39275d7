"""Runs several nodes as processes on this machine, with one journal."""

import asyncio
import os
import shlex
import signal
import socket
from asyncio.subprocess import Process
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from actorkit.cli.node_options import host_and_port, placed, variable
from actorkit.journal.urls import redact
from examples.capacity_service.process.program import Program, without_secret

_HOST = "127.0.0.1"
_OPERATIONS = "127.0.0.1:9180"
_PORT_MAX = 65_535
_REPLACED = ("ACTORKIT_JOURNAL", "ACTORKIT_NAME", "ACTORKIT_HTTP", "ACTORKIT_LOG_LEVEL", "ACTORKIT_OPERATIONS")
"""The cluster chooses these values for each node."""


def _from_anywhere(journal: str) -> str:
    """Return the journal's URL with an absolute path, so that it works from any directory."""
    file = journal.removeprefix("sqlite:///")
    if file == journal or not file or file.startswith("/"):
        return journal
    return f"sqlite:///{quote(str(Path.cwd()))}/{file}"


def _variables() -> str:
    """Return the variables that the nodes inherit, for a shell in any directory. Without them, a node may be open."""
    shown = ""
    for name in sorted(os.environ):
        if name.startswith("ACTORKIT_") and name not in _REPLACED:
            value = os.environ[name]
            if os.path.isfile(value):
                value = os.path.abspath(value)
            shown += f"{name}={shlex.quote(without_secret(name, value))} "
    return shown


def _operations_address() -> str:
    """Return a free address for the operations port. The first node takes it, and the others choose their own."""
    wanted = variable("ACTORKIT_OPERATIONS") or _OPERATIONS
    with placed("ACTORKIT_OPERATIONS"):
        host, wanted_port = host_and_port(wanted)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for port in (wanted_port, 0):
        with suppress(OSError), socket.create_server((host, port), family=family) as probe:
            return f"{wanted.rpartition(':')[0] or host}:{probe.getsockname()[1]}"
    return wanted  # the nodes report what is wrong with it


def _things_to_try(program: Program, urls: list[str], operations: str, processes: dict[str, Process]) -> str:
    kills = ", ".join(f"kill -9 {process.pid} ({name})" for name, process in processes.items())
    replay = ["replay", "--url", ",".join(urls)]
    tokens = variable("ACTORKIT_HTTP_TOKENS")
    if tokens:
        replay += ["--http-tokens", os.path.abspath(tokens)]
    return f"""\
Open {urls[0]} in a browser. Stop with Ctrl-C.

Replay 119,390 real hotel bookings from another terminal:
  {program.hint(*replay)}
Kill a node meanwhile: {kills}
Look inside with a node's sign-in link, or with the journal's token: http://{operations}/console
"""


async def run_local_cluster(
    nodes: int, base_http: int, journal: str, say: Callable[[str], None], program: Program, log_level: str
) -> int:
    """Run the nodes until all have exited. Return the first exit status that is not 0, or else 0.

    SIGTERM and SIGINT are forwarded, and a second signal ends the nodes at once. If a node exits by itself, that is
    reported, and the others keep running. Raises ``ValueError``.
    """
    if base_http + nodes - 1 > _PORT_MAX:
        raise ValueError(
            f"--base-http must be at most {_PORT_MAX - nodes + 1} for {nodes} nodes, because the highest port is "
            f"{_PORT_MAX}."
        )
    processes: dict[str, Process] = {}
    commands: dict[str, list[str]] = {}
    signals = 0

    def pass_on(number: int) -> None:
        nonlocal signals
        signals += 1
        for process in processes.values():
            with suppress(ProcessLookupError):
                process.send_signal(number)

    async def ended(name: str, process: Process, command: list[str]) -> int:
        status = await process.wait()
        if status < 0:  # Report a signal as shells do, because -9 would become 247.
            status = 128 - status
        if signals == 1 and status in (128 + signal.SIGINT, 128 + signal.SIGTERM):
            return 0  # Python was still starting, so the node had nothing to hand over
        if not signals:
            say(f"{name} exited with status {status}; start it again with: {_variables()}{program.hint(*command)}")
        return status

    loop = asyncio.get_running_loop()
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, pass_on, signum)
    # The nodes have their own process sessions, so they get no SIGHUP when the terminal closes.
    loop.add_signal_handler(signal.SIGHUP, pass_on, signal.SIGTERM)
    addresses = [f"{_HOST}:{base_http + number}" for number in range(nodes)]
    operations = _operations_address()
    for number, http in enumerate(addresses, 1):
        name = f"n{number}"
        commands[name] = ["node", "--name", name, "--http", http, "--log-level", log_level]
        # Use the environment, because every user of the machine can read a password in a command line.
        environment = {
            **os.environ,
            "ACTORKIT_JOURNAL": _from_anywhere(journal),
            "ACTORKIT_OPERATIONS": operations,
        }
        arguments = list(commands[name])
        commands[name] += ["--journal", redact(_from_anywhere(journal))]
        # In a session of its own, so that Ctrl-C reaches it once, from here.
        processes[name] = await asyncio.create_subprocess_exec(
            *program.command, *arguments, env=environment, start_new_session=True
        )
        if signals:  # the signal came while this process was starting
            with suppress(ProcessLookupError):
                processes[name].terminate()
            break
    say(_things_to_try(program, [f"http://{address}" for address in addresses], operations, processes))
    statuses = await asyncio.gather(*(ended(name, process, commands[name]) for name, process in processes.items()))
    return next((status for status in statuses if status), 0)
