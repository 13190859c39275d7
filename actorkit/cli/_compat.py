"""The deprecated form of ``members``, ``shards`` and ``drain``, with a node's HTTP address instead of the journal."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import aiohttp
import click
import msgspec
from click.core import ParameterSource

from actorkit._util.deprecation import deprecation_message
from actorkit.cli.config_file import why_unreadable
from actorkit.cli.opened import print_shards, print_table, table_of
from actorkit.operations.members import Shards

T = TypeVar("T")

_ANSWER_S: Final = 10.0
_ANSWER_MAX_BYTES: Final = 32 << 20
_TOKEN_FILE_MAX_BYTES: Final = 1 << 20
_POLL_S: Final = 0.2
_ADDRESS: Final = re.compile(r"https?://[^\s@]+|[^\s/@]+:\d+/?")
_HOST: Final = re.compile(r"(?!\d+$)[\w.-]+")


class _Member(msgspec.Struct):
    name: str
    incarnation: str
    http: str
    remoting: str
    status: str


class _Members(msgspec.Struct):
    members: list[_Member]


class _Drain(msgspec.Struct):
    status: str


class _Problem(msgspec.Struct):
    detail: str


class _Node:
    """A node at its HTTP address."""

    def __init__(self, url: str, session: aiohttp.ClientSession) -> None:
        self.url = url
        self._session = session

    async def ask(self, method: str, path: str, expected: type[T]) -> tuple[T, bytes]:
        """Return the decoded answer and its body. Raises ``click.ClickException``."""
        body = bytearray()
        try:
            async with self._session.request(method, self.url + path, allow_redirects=False) as response:
                async for chunk in response.content.iter_any():
                    body += chunk
                    if len(body) > _ANSWER_MAX_BYTES:
                        raise click.ClickException(
                            f"The response from {self.url}{path} exceeds 32 MiB. Check that this is a node's HTTP "
                            "address."
                        )
            if response.status == 200:
                return msgspec.json.decode(body, type=expected), bytes(body)
            detail = msgspec.json.decode(body, type=_Problem).detail
        except (aiohttp.ClientError, TimeoutError) as error:
            raise click.ClickException(
                f"Cannot reach {self.url}: {str(error) or 'the request timed out'}. Check that the node is running."
            ) from error
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise click.ClickException(
                f"{self.url} does not respond like an actorkit node. Check that this is a node's HTTP address."
            ) from error
        if (response.status, method) == (404, "POST"):
            detail = "Start the node with --operator-tokens, or drain it by its name with --journal."
        raise click.ClickException(
            f"{self.url}{path} responded with status {response.status}: {' '.join(detail.split())}"
        )

    async def is_alive(self) -> bool:
        try:
            async with self._session.get(f"{self.url}/health/live", allow_redirects=False):
                return True
        except (aiohttp.ClientError, TimeoutError):
            return False


async def members_at(node: _Node, *, as_json: bool) -> None:
    answer, body = await node.ask("GET", "/cluster/members", _Members)
    if as_json:
        click.echo(body)
        return
    table = table_of("name", "incarnation", "HTTP", "remoting", "status")
    for member in answer.members:
        table.add_row(*msgspec.structs.astuple(member))
    print_table(table)


async def shards_at(node: _Node, *, as_json: bool, every: bool) -> None:
    answer, body = await node.ask("GET", "/cluster/shards", Shards)
    if as_json:
        click.echo(body)
    else:
        print_shards(answer, every=every)


async def drain_at(node: _Node, *, wait: bool, within_s: int) -> None:
    await node.ask("POST", "/cluster/drain", _Drain)
    click.echo(f"{node.url} is leaving")
    until_s = time.monotonic() + within_s
    while wait:
        if not await node.is_alive():
            click.echo(f"{node.url} has stopped")
            return
        if time.monotonic() > until_s:
            raise click.ClickException(
                f"{node.url} has not stopped within {within_s} s. It is still leaving. To wait longer, raise "
                "--timeout-s."
            )
        await asyncio.sleep(_POLL_S)


def _authorization(file: Path | None) -> dict[str, str]:
    if file is None:
        return {}
    try:
        with file.open(encoding="utf-8-sig") as opened:
            lines = [line.strip() for line in opened.read(_TOKEN_FILE_MAX_BYTES).splitlines()]
    except (OSError, ValueError) as error:
        # The name may be the token itself, and the text of an OSError repeats it.
        raise click.BadParameter(f"Cannot read it: {why_unreadable(error)}.", param_hint="--token-file") from None
    token = next((line for line in lines if line and not line.startswith("#")), "")
    if not token or not token.isprintable():
        raise click.BadParameter(
            f"{file} contains no token. Put the token on a line of its own.", param_hint="--token-file"
        )
    return {"Authorization": f"Bearer {token}"}


def also_by_address(
    former: Callable[..., Awaitable[None]], *former_options: str
) -> Callable[[click.Command], click.Command]:
    """Return a decorator that lets a command take a node's HTTP address instead of ``--journal``.

    Given an address, the command warns, and calls ``former`` with the node and the options in ``former_options``.
    """
    return lambda command: _by_address(command, former, former_options)


def _by_address(
    command: click.Command, former: Callable[..., Awaitable[None]], former_options: tuple[str, ...]
) -> click.Command:
    current = command.callback
    assert current is not None
    journal = next(param for param in command.params if param.name == "journal")
    journal.required = False
    takes_a_name = any(param.name == "node" for param in command.params)
    if not takes_a_name:
        command.params.append(click.Argument(["node"], required=False, metavar=""))
    file = click.Path(dir_okay=False, path_type=Path)
    help = "Deprecated: a file with the bearer token for a node's HTTP address."
    command.params.append(
        click.Option(["--token-file"], envvar="ACTORKIT_TOKEN_FILE", type=file, hidden=True, help=help)
    )

    def dispatch(node: str | None, token_file: Path | None, **options: Any) -> None:
        context = click.get_current_context()
        if takes_a_name:
            # A host without a port looks like a node's name. Draining by address always needed a token.
            is_host = token_file is not None and options["journal"] is None
            is_named = context.get_parameter_source("journal") is ParameterSource.COMMANDLINE
            if is_named or not (is_host or _ADDRESS.fullmatch(node or "")):
                options["node"], node = node, None
        if node is None:
            if options["journal"] is None:
                raise click.MissingParameter(ctx=context, param=journal)
            current(**options)
            return
        if not (_ADDRESS.fullmatch(node) or _HOST.fullmatch(node)):
            raise click.UsageError("Expected --journal URL, or the HTTP address of a node such as 127.0.0.1:8080.")
        instead = f"actorkit {command.name} {'NAME ' if takes_a_name else ''}--journal URL"
        warning = deprecation_message("Passing the address of a node", since="0.2.0", advice=f"use {instead}")
        click.echo(f"DeprecationWarning: {warning}", err=True)
        url, headers = (node if "://" in node else f"http://{node}").rstrip("/"), _authorization(token_file)
        # This form means whichever node has the address. A node takes aiohttp's own name for `drain NAME` of 0.2.0.
        headers["User-Agent"] = "actorkit"

        async def run() -> None:
            async with aiohttp.ClientSession(headers=headers, timeout=aiohttp.ClientTimeout(_ANSWER_S)) as session:
                await former(_Node(url, session), **{name: options[name] for name in former_options})

        asyncio.run(run())

    command.callback = dispatch
    return command
