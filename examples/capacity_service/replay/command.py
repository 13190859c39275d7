"""The ``replay`` command, which sends real bookings to a running service and checks the results.

Nodes may be killed and restarted meanwhile, because each command is retried with its idempotency key. For the same
reason, a second run of the same replay gets the same answers.
"""

import asyncio
import gzip
import math
import secrets
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

import click
from click.core import ParameterSource
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn
from rich.table import Table

import actorkit
from examples.capacity_service.http.access import BearerTokens
from examples.capacity_service.http.requests import ITEMS_MAX
from examples.capacity_service.options import Seconds
from examples.capacity_service.replay.bookings import (
    CapacityRule,
    Command,
    capacities_of,
    command_stream,
    parse_bookings,
    with_holds,
)
from examples.capacity_service.replay.client import GaveUp, ServiceClient
from examples.capacity_service.replay.driver import Driver, Figures
from examples.capacity_service.replay.history import Histories
from examples.capacity_service.replay.reads import Reads

BOOKINGS_FILE = Path(__file__).parents[1] / "data" / "hotel_bookings.csv.gz"
PERCENTILES = (50.0, 90.0, 99.0, 99.9, 100.0)
PROGRESS_INTERVAL_S = 0.2
BRANCHES = 5
"""The data has two hotels. Ten give each of three nodes some to lose."""


def _parse_speed(context: click.Context, option: click.Parameter, value: str) -> float | None:
    """Return the factor, or ``None`` for ``max``."""
    if value == "max":
        return None
    try:
        speed = float(value)
    except ValueError:
        speed = 0.0
    if not 0 < speed < math.inf:
        raise click.BadParameter("expected 'max', or a factor of real time such as 86400 (a day each second)")
    return speed


def _parse_urls(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    urls = tuple(url.rstrip("/") for value in values for part in value.split(",") if (url := part.strip()))
    for url in urls:
        if not url.startswith(("http://", "https://")):
            raise click.BadParameter(f"expected URLs such as http://127.0.0.1:8080, not {url!r}")
    if not urls:
        raise click.BadParameter("expected a URL such as http://127.0.0.1:8080")
    return tuple(dict.fromkeys(urls))


def _read_token(context: click.Context, option: click.Parameter, file: Path | None) -> str:
    """Return the file's first token that may do everything."""
    if file is None:
        return ""
    try:
        text = file.read_text("utf-8-sig")
        tokens = BearerTokens.parse(text)
    except UnicodeDecodeError:
        raise click.BadParameter("it is not UTF-8; save it as UTF-8") from None
    except (OSError, ValueError) as error:
        raise click.BadParameter(str(error)) from error
    for word in text.split():
        if tokens.role(f"Bearer {word}") == "":
            return word
    raise click.BadParameter("the replay creates pools, so it needs a token without a role")


def _parse_capacity(context: click.Context, option: click.Parameter, value: str) -> CapacityRule:
    try:
        return CapacityRule.parse(value)
    except ValueError as error:
        raise click.BadParameter("expected a fraction of each night's peak demand (0.8), or rooms (20)") from error


@click.command(context_settings={"show_default": True})
@click.option(
    "--url",
    "urls",
    multiple=True,
    callback=_parse_urls,
    default=("http://127.0.0.1:8080",),
    help="A node's URL, or several separated by commas. May be repeated.",
)
@click.option(
    "--http-tokens",
    "token",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    callback=_read_token,
    help="A file of bearer tokens, such as that of the nodes. The replay sends the first one that has no role.",
)
@click.option(
    "--speed",
    callback=_parse_speed,
    default="max",
    help="The speed as a multiple of real time (86400 is one day per second), or 'max'.",
)
@click.option("--limit", type=click.IntRange(1), help="Replay only the earliest bookings, up to this number.")
@click.option(
    "--capacity",
    callback=_parse_capacity,
    default="0.8",
    help="Each night's capacity: a fraction of its peak demand (0.8), or a number of rooms (20).",
)
@click.option(
    "--branches",
    type=click.IntRange(1, 100),
    help=f"Deal the bookings of each of the two real hotels out to this many hotels: {BRANCHES}, or 1 with --atomic.",
)
@click.option(
    "--atomic",
    is_flag=True,
    help="Make each night a pool instead of a slot, and each stay a transaction, which is slower. Stays of more "
    f"than {ITEMS_MAX} nights do not fit in a transaction, so they are left out and listed.",
)
@click.option("--holds", is_flag=True, help="Begin each booking as a hold, and then confirm or abandon it.")
@click.option(
    "--abandon-percent",
    type=click.IntRange(0, 100),
    default=5,
    help="With --holds, the percentage of bookings whose hold is left to expire.",
)
@click.option("--concurrency", type=click.IntRange(1, 10_000), default=64, help="The number of commands in flight.")
@click.option(
    "--timeout-s",
    "--patience",
    "patience",
    type=Seconds(1, 86_400),
    default=60.0,
    help="Seconds to keep retrying one command.",
)
@click.option("--prefix", default="", help="A prefix for the pool ids. Use a new prefix to get fresh pools.")
@click.option(
    "--reads",
    type=click.IntRange(0, 1_000),
    default=0,
    help="The number of availability queries after each command. They go to all nodes in turn, and each answer is "
    "checked.",
)
@click.option(
    "--report", type=click.Path(dir_okay=False, path_type=Path), help="Write each command to this file as a JSON line."
)
@click.option(
    "--owner-hints/--no-owner-hints",
    default=True,
    help="Send each command to the node that the header Pool-Owner last named for its pool, instead of to all in turn.",
)
def replay(
    urls: tuple[str, ...],
    speed: float | None,
    limit: int | None,
    capacity: CapacityRule,
    branches: int | None,
    concurrency: int,
    patience: float,
    prefix: str,
    reads: int,
    report: Path | None,
    atomic: bool,
    owner_hints: bool,
    holds: bool,
    abandon_percent: int,
    token: str,
) -> None:
    """Replay real hotel bookings and check the results.

    Exits with status 1 if any answer or pool differs from a recomputation in the order of the pools' versions, or if
    the service does not answer within --timeout-s.
    """
    console = Console()
    if not holds and click.get_current_context().get_parameter_source("abandon_percent") is not ParameterSource.DEFAULT:
        raise click.BadParameter("only a hold can be abandoned, so add --holds", param_hint="--abandon-percent")
    if branches is None and atomic:
        branches = 1
    with gzip.open(BOOKINGS_FILE, "rt") as lines:
        stream = command_stream(parse_bookings(lines), branches=branches or BRANCHES, limit=limit)
    too_long = _too_long(stream) if atomic else {}
    stream = [command._replace(hotel=prefix + command.hotel) for command in stream if command.booking not in too_long]
    if holds:
        stream = with_holds(stream, abandoned=abandon_percent / 100)
    histories = Histories(capacities_of(stream, capacity, atomic=atomic))
    with ExitStack() as stack:
        try:
            opened = stack.enter_context(report.open("wb")) if report is not None else None
        except OSError as error:
            raise click.ClickException(f"The report {report} cannot be written: {error.strerror}") from error
        client = ServiceClient(
            urls, connections=concurrency, patience_s=patience, follow_hints=owner_hints, token=token
        )
        figures = Figures()
        asked = Reads(client, urls, histories, per_command=reads, differs=figures.differs)
        driver = Driver(
            client,
            stream,
            histories,
            concurrency=concurrency,
            speed=speed,
            report=opened,
            reads=asked,
            figures=figures,
            atomic=atomic,
        )
        try:
            took_s = actorkit.run(_replay(console, client, driver, urls, len(stream), len(histories.capacities)))
        except* (GaveUp, RuntimeError) as failures:
            raise click.ClickException(str(_first(failures))) from failures
    _summarize(console, "transactions" if atomic else "commands", driver.figures, client.retries, took_s)
    if holds:
        console.print(f"holds: {driver.figures.confirmed:,} confirmed, {driver.figures.expired:,} expired")
    if reads:
        _summarize_reads(console, asked, took_s)
    for booking, nights in too_long.items():
        console.print(
            f"left out: booking {booking} has {nights} nights, and a transaction takes {ITEMS_MAX}", style="yellow"
        )
    _conclude(console, driver.figures, len(histories.capacities))
    if driver.figures.differing:
        sys.exit(1)


def _too_long(stream: list[Command]) -> dict[int, int]:
    """Return the number of nights of each booking that does not fit in one request."""
    return {command.booking: len(command.nights) for command in stream if len(command.nights) > ITEMS_MAX}


async def _replay(
    console: Console, client: ServiceClient, driver: Driver, urls: tuple[str, ...], commands: int, pools: int
) -> float:
    """Return the seconds that the commands took."""
    async with client:
        console.print(f"creating {pools:,} pools")
        await driver.create_pools(key=f"create-{secrets.token_hex(8)}")
        started_s = time.perf_counter()
        await _with_progress(console, driver, commands)
        took_s = time.perf_counter() - started_s
        console.print(f"checking {driver.figures.sent:,} answers and {pools:,} pools")
        await driver.compare_pools()
        for url in urls:
            console.print(f"comparing what {url} shows as available")
            if not await driver.compare_availability(url):
                console.print(f"{url} is no longer reachable, so it was not checked", style="yellow")
        return took_s


async def _with_progress(console: Console, driver: Driver, total: int) -> None:
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("{task.fields[rejected]:,} rejected"),
        TimeElapsedColumn(),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=console, auto_refresh=False) as progress:
        task = progress.add_task("replaying", total=total, rejected=0)

        async def show() -> None:
            while True:
                await asyncio.sleep(PROGRESS_INTERVAL_S)
                progress.update(task, completed=driver.figures.done, rejected=driver.figures.rejected, refresh=True)

        showing = asyncio.create_task(show())
        try:
            await driver.drive()
        finally:
            showing.cancel()
            progress.update(task, completed=driver.figures.done, rejected=driver.figures.rejected, refresh=True)


def _summarize(console: Console, title: str, figures: Figures, retries: int, took_s: float) -> None:
    counts = Table(title=title, show_header=False)
    counts.add_column(justify="left")
    counts.add_column(justify="right")
    for name, value in (
        ("sent", f"{figures.sent:,}"),
        ("accepted", f"{figures.accepted:,}"),
        ("rejected", f"{figures.rejected:,}"),
        ("not sent (the booking was rejected)", f"{figures.not_sent:,}"),
        ("retries", f"{retries:,}"),
        ("seconds", f"{took_s:.1f}"),
        ("per second", f"{figures.sent / took_s:,.0f}"),
    ):
        counts.add_row(name, value)
    console.print(counts)
    latencies_ms = {op: [1e3 * each for each in values_s] for op, values_s in figures.latencies_s.items()}
    console.print(_percentiles("latency in ms, retries included", latencies_ms))


def _summarize_reads(console: Console, reads: Reads, took_s: float) -> None:
    rows = {"latency in ms": [1e3 * each for each in reads.latencies_s], "reported staleness in ms": reads.oldest_ms}
    console.print(_percentiles("availability, at all nodes in turn", rows))
    console.print(
        f"{reads.asked:,} asked, {reads.asked / took_s:,.0f} per second; {len(reads.unanswered):,} not answered"
    )


def _conclude(console: Console, figures: Figures, pools: int) -> None:
    for difference in figures.differences:
        console.print(difference, style="red", markup=False, highlight=False)
    if figures.differing:
        console.print(f"{figures.differing:,} differences from the recomputed results", style="bold red")
        console.print("(If these pools were used before with other options, choose another --prefix.)", style="red")
    else:
        console.print(f"0 differences: all answers and {pools:,} pools are correct on every node.", style="bold green")


def _percentiles(title: str, rows: Mapping[str, Sequence[float]]) -> Table:
    table = Table("", title=title)
    for percentile in PERCENTILES:
        table.add_column("max" if percentile == PERCENTILES[-1] else f"p{percentile:g}", justify="right")
    for name, values in rows.items():
        if values:
            ordered = sorted(values)
            table.add_row(name, *(f"{_percentile(ordered, percentile):.1f}" for percentile in PERCENTILES))
    return table


def _percentile(ordered: list[float], percentile: float) -> float:
    """Return a percentile, by the nearest-rank method."""
    rank = -(-len(ordered) * percentile // 100)
    return ordered[max(0, int(rank) - 1)]


def _first(failures: BaseExceptionGroup[Exception]) -> BaseException:
    failure: BaseException = failures
    while isinstance(failure, BaseExceptionGroup):
        failure = failure.exceptions[0]
    return failure
