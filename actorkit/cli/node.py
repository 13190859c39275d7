"""``actorkit node``: runs a node for the entities and workflows in the user's modules."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeVar, cast

import click
import structlog

from actorkit import logs
from actorkit._util.terminal import printable
from actorkit.cli.modules import import_user_module
from actorkit.cli.opened import journal_option
from actorkit.node import ActorSystem
from actorkit.process import run
from actorkit.schedules import SchedulePlan
from actorkit.sharding.region import declared_types
from actorkit.workflow.entity import RunEntity

__all__ = ["import_modules", "module_name", "node"]

F = TypeVar("F", bound=Callable[..., Any])

_log = structlog.get_logger("actorkit.node")
_LEVELS: Final = ("debug", "info", "warning", "error", "critical")


def _option(name: str, *aliases: str, **attributes: Any) -> Callable[[F], F]:
    """An option that an ``ACTORKIT_`` environment variable can also set."""
    variables = [f"ACTORKIT_{each.lstrip('-').upper().replace('-', '_')}" for each in (name, *aliases)]
    return click.option(name, *aliases, envvar=variables, show_envvar=True, show_default=True, **attributes)


@click.command()
@click.argument("modules", nargs=-1, required=True, metavar="MODULE...")
@journal_option
@_option("--schedules", metavar="MODULE:NAME", help="The dict of the declared schedules, such as shop.jobs:SCHEDULES.")
@_option("--name", help="A name that no other running node has. The default is the host name with a random suffix.")
@_option("--shards", type=click.IntRange(1, 65_536), help="The number of shards of a new journal; 256 by default.")
@_option(
    "--listen",
    "--remoting",
    metavar="HOST:PORT",
    help="The address on which to listen for other nodes; a free port by default.",
)
@_option("--advertise", metavar="HOST:PORT", help="The address that other nodes use, if it differs from --listen.")
@_option(
    "--operations",
    metavar="HOST:PORT",
    default="127.0.0.1:9180",
    help="The address for health checks, metrics and `actorkit drain`. If the port is taken, a free one is used. "
    "An empty value turns it off.",
)
@_option(
    "--operations-access",
    type=click.Choice(("local", "token")),
    default="local",
    help="Who may view the operations port without the token: clients on this machine, or nobody.",
)
@_option(
    "--console",
    type=click.Choice(("on", "read-only", "off")),
    default="on",
    help="Whether the operations port serves the web console at /console.",
)
@_option(
    "--leave-delay-s",
    type=click.FloatRange(0, 3600),
    default=0.0,
    help="Seconds for which a stopping node reports that it is not ready before it hands over its shards.",
)
@_option(
    "--log-level",
    type=click.Choice(_LEVELS, case_sensitive=False),
    default="info",
    help="The lowest level that is logged.",
)
def node(modules: tuple[str, ...], schedules: str | None, leave_delay_s: float, log_level: str, **options: Any) -> None:
    """Run a node for your entities and workflows.

    Each MODULE, such as shop.domain, is imported from the current directory or the Python path. On SIGTERM or Ctrl-C
    the node hands off its shards and exits with status 0. A second signal stops it at once.
    """
    if math.isnan(leave_delay_s):
        raise click.BadParameter("Give a number of seconds.", param_hint="--leave-delay-s")
    # Before the imports, so that a module may configure structlog in its own way.
    logs.configure(json=not os.isatty(2), level=log_level)
    import_modules(modules)
    plans = None if schedules is None else _schedules(schedules)
    types = _entity_types(modules)
    run(_serve(ActorSystem(schedules=plans, **options), types, leave_delay_s))


def import_modules(modules: tuple[str, ...]) -> None:
    """Imports the modules that a user has named. Raises ``click.ClickException``."""
    for module in modules:
        _import(module_name(module))


def module_name(given: str) -> str:
    """Accepts ``shop.domain``, and ``shop/domain.py`` as shells complete it."""
    name = ".".join(Path(given.removesuffix(".py")).parts) if "/" in given or Path(given).is_file() else given
    if not all(part.replace("-", "_").isidentifier() for part in name.split(".")):
        raise click.UsageError(
            f"{given!r} is not a module name. Give one such as shop.domain, without a class or a colon, and run the "
            "command in the directory that contains shop/."
        )
    return name


def _import(module: str) -> None:
    try:
        import_user_module(module)
    except SystemExit as error:
        raise click.ClickException(
            f"{module} exits the process when it is imported. Put its program under `if __name__ == '__main__':`."
        ) from error
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            raise click.ClickException(
                f"There is no module {error.name} in {Path.cwd()} or in the packages of {sys.executable}. Run the "
                "command in your project's directory, or install the project."
            ) from error
        raise click.ClickException(f"{module} cannot be imported:\n{_users_traceback(error)}") from error


def _schedules(given: str) -> Mapping[str, SchedulePlan]:
    module, colon, name = given.partition(":")
    if not colon:
        raise click.BadParameter("Give a module and a name, such as shop.jobs:SCHEDULES.", param_hint="--schedules")
    _import(module := module_name(module))
    plans = getattr(sys.modules[module], name, None)
    if not isinstance(plans, Mapping):
        raise click.ClickException(f"Module {module} has no dict named {name!r}. Check --schedules.")
    return cast("Mapping[str, SchedulePlan]", plans)


def _users_traceback(error: Exception) -> str:
    """Formats an error of an import without the frames of this command and of the import system."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_name != "<module>":
        frames = frames.tb_next
    return "".join(traceback.format_exception(type(error), error, frames)).rstrip()


def _entity_types(modules: tuple[str, ...]) -> list[str]:
    """The names of the imported entity types and workflows. A node that cannot run them must not take shards."""
    types = {
        name: each
        for name, each in declared_types(()).items()
        if not name.startswith("actorkit.") and (each is None or each.cls is not RunEntity)
    }
    if not types:
        raise click.ClickException(
            f"No entity class or workflow is defined in {', '.join(modules)}. Name the modules that define them: "
            "importing a package does not import the modules in it."
        )
    if ambiguous := sorted(name for name, declared in types.items() if declared is None):
        raise click.ClickException(
            f"Several entity classes or workflows have the name {', '.join(ambiguous)}. Give each its own name=, and "
            "import each file under one module name only."
        )
    return sorted(types)


async def _serve(system: ActorSystem, types: list[str], leave_delay_s: float) -> None:
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    starting = loop.create_task(system.start())

    def on_signal(number: int) -> None:
        if stopping.is_set():
            os._exit(128 + number)
        stopping.set()
        starting.cancel()

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, on_signal, number)
    try:
        await starting
    except asyncio.CancelledError:
        return
    try:
        _log.info("node.started", name=system.node.name, types=types, console=system.console_url)
        with suppress(OSError):  # a closed pipe is no reason to stop
            click.echo(printable(f"{system.node.name} runs {', '.join(types)}"))
        await stopping.wait()
        _log.info("node.stopping", name=system.node.name)
        await system.leave(after_s=leave_delay_s)
    finally:
        await system.stop()
    _log.info("node.stopped", name=system.node.name)
