"""The options and the life cycle that ``actorkit node`` and ``actorkit worker`` share."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

import click

from actorkit.node import ActorSystem
from actorkit.remoting.tls import TlsContexts, mutual_tls
from actorkit.workers import Worker

F = TypeVar("F", bound=Callable[..., Any])

_LEVELS: Final = ("debug", "info", "warning", "error", "critical")
_OPERATIONS: Final = "127.0.0.1:9180"
_FILE: Final = click.Path(exists=True, dir_okay=False)


def env_option(name: str, *aliases: str, **attributes: Any) -> Callable[[F], F]:
    """An option that an ``ACTORKIT_`` environment variable can also set."""
    variables = [f"ACTORKIT_{each.lstrip('-').upper().replace('-', '_')}" for each in (name, *aliases)]
    attributes.setdefault("show_default", True)
    return click.option(name, *aliases, envvar=variables, show_envvar=True, **attributes)


def _with(command: F, *options: Callable[[F], F]) -> F:
    for option in reversed(options):
        command = option(command)
    return command


def member_options(command: F) -> F:
    """Add the options of every member of a cluster."""
    return _with(
        command,
        env_option(
            "--name", help="A name that no other running node has. The default is the host name with a random suffix."
        ),
        env_option(
            "--listen",
            "--remoting",
            metavar="HOST:PORT",
            help="The address on which to listen for other nodes; a free port by default.",
        ),
        env_option(
            "--advertise", metavar="HOST:PORT", help="The address that other nodes use, if it differs from --listen."
        ),
        env_option(
            "--operations",
            metavar="HOST:PORT",
            # click takes an empty variable for an unset one, and would turn the port on.
            default=lambda: os.environ.get("ACTORKIT_OPERATIONS", _OPERATIONS),
            show_default=_OPERATIONS,
            help="The address for health checks, metrics and `actorkit drain`. If the port is taken, a free one is "
            "used. An empty value turns it off.",
        ),
        env_option(
            "--operations-access",
            type=click.Choice(("local", "token")),
            default="local",
            help="Who may view the operations port without the token: clients on this machine, or nobody.",
        ),
        env_option(
            "--log-level",
            type=click.Choice(_LEVELS, case_sensitive=False),
            default="info",
            help="The lowest level that is logged.",
        ),
        env_option("--tls-certificate", type=_FILE, help="This member's certificate, for mutual TLS between members."),
        env_option("--tls-key", type=_FILE, help="The private key of --tls-certificate."),
        env_option("--tls-authority", type=_FILE, help="The certificate of the cluster's certificate authority."),
    )


def pop_tls(options: dict[str, Any]) -> TlsContexts | None:
    """Remove the TLS options, and return their contexts."""
    files = {name: options.pop(f"tls_{name}") for name in ("certificate", "key", "authority")}
    if not any(files.values()):
        return None
    if not all(files.values()):
        raise click.UsageError("Give --tls-certificate, --tls-key and --tls-authority together.")
    try:
        return mutual_tls(**files)
    except OSError as error:
        raise click.UsageError(f"The --tls files cannot be used: {error}. Give PEM files that match.") from error


def pool_options(command: F) -> F:
    """Add the options of a ``Worker``."""
    return _with(
        command,
        env_option("--slots", type=click.IntRange(1), default=1, help="The slots of each served pool that has no =N."),
        env_option(
            "--grace-s",
            type=click.FloatRange(0),
            default=25.0,
            help="Seconds that the steps of served pools get to finish after SIGTERM. The others run again elsewhere.",
        ),
        env_option(
            "--slots-per-process",
            type=click.IntRange(1),
            default=1,
            help="Let this many slots share a process, for steps that mostly wait for I/O. If one step crashes or must "
            "be killed, the others in its process run again.",
        ),
        env_option(
            "--recycle-mb",
            type=click.IntRange(1),
            help="Replace a slot process between steps, once its peak resident memory has exceeded this many MiB.",
        ),
        env_option(
            "--kill-after-s",
            type=click.FloatRange(0),
            default=1.0,
            help="Seconds that a cancelled or timed-out step gets to clean up before its slot process is killed.",
        ),
        env_option(
            "--dependencies",
            metavar="MODULE:NAME",
            help="A list of dependency overrides for the slot processes, such as shop.fakes:OVERRIDES.",
        ),
    )


def pop_pool_options(options: dict[str, Any]) -> dict[str, Any]:
    """Remove and return the keyword arguments of a ``Worker``."""
    names = ("grace_s", "slots_per_process", "recycle_mb", "kill_after_s", "dependencies", "log_level")
    return {name: options.pop(name) for name in names}


def slots_by_pool(serve: Sequence[str], default: int) -> dict[str, int]:
    """Parse the values of ``--serve``."""
    pools: dict[str, int] = {}
    for given in serve:
        pool, count = given.rsplit("=", 1) if "=" in given else (given, str(default))
        if not pool or pool in pools or not count.isdecimal() or int(count) < 1:
            raise click.BadParameter(
                f"{given!r} is invalid. Name each pool once, with at least one slot, as in gpu or gpu=4.",
                param_hint="--serve",
            )
        pools[pool] = int(count)
    return pools


class Lifetime:
    """Starts a system and its worker, and handles SIGTERM and SIGINT.

    The first signal sets ``stopping``. A further one cuts the worker's grace period short, or else ends the process.
    """

    def __init__(self, system: ActorSystem, worker: Worker | None) -> None:
        self._system = system
        self._worker = worker
        self.stopping = asyncio.Event()
        self._hurrying = asyncio.Event()
        self._starting = asyncio.create_task(self._start())
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number)

    async def _start(self) -> None:
        await self._system.start()
        if self._worker is not None:
            await self._worker.start()

    def _on_signal(self, number: int) -> None:
        if not self.stopping.is_set():
            self.stopping.set()
            self._starting.cancel()
        elif self._worker is not None and not self._hurrying.is_set():
            self._hurrying.set()
        else:
            os._exit(128 + number)

    async def started(self) -> bool:
        """Wait for the start. Return False if a signal has interrupted it."""
        try:
            await self._starting
        except asyncio.CancelledError:
            return False
        return True

    async def stop_worker(self) -> None:
        if self._worker is not None:
            draining, hurrying = asyncio.create_task(self._worker.stop()), asyncio.create_task(self._hurrying.wait())
            hurrying.add_done_callback(lambda _: draining.cancel())
            await asyncio.wait([draining])
            self._hurrying.set()
            if not draining.cancelled():
                draining.result()
