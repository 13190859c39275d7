"""The command ``node``: ``actorkit node --api``, with the service's own options for its tokens and its limits."""

import atexit
import gc
import sys
from difflib import SequenceMatcher
from functools import partial
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource
from msgspec.structs import replace

from actorkit import logs
from actorkit.cli.node_options import (
    ConfigError,
    MemberCommand,
    check_http,
    member_config_option,
    member_options,
    pop_member_options,
    serve_api,
    shown,
    unknown_variables,
)
from actorkit.cli.node_options import env_option as option
from actorkit.operations import is_local
from examples.capacity_service.entity import Pool, PoolSettings
from examples.capacity_service.http.access import Access, BearerTokens
from examples.capacity_service.http.app import application
from examples.capacity_service.options import Seconds
from examples.capacity_service.process.program import IN_A_CLONE, Program

_MISSPELLED_RATIO = 0.8
"""An unknown variable that is this similar to a known one is refused. The variables of other commands differ more."""

journal_option = option(
    "--journal",
    metavar="URL",
    default="sqlite:///capacity.db",
    help="The journal's URL: sqlite:///RELATIVE, sqlite:////ABSOLUTE or postgresql://HOST/DATABASE. Nodes with the "
    "same journal form one cluster.",
)
tokens_option = option(
    "--http-tokens",
    type=click.Path(dir_okay=False, path_type=Path),
    help="A file with one bearer token per line. Clients must send one of them. Without this option, the node "
    "listens only on loopback.",
)


@click.command(cls=MemberCommand)
@member_config_option
@option("--http", metavar="HOST:PORT", default="127.0.0.1:8080", help="The address on which to serve HTTP clients.")
@journal_option
@option(
    "--shards",
    type=click.IntRange(1, 65536),
    default=256,
    help="The number of shards. It is fixed when the journal is created, and must be the same on all nodes.",
)
@tokens_option
@option(
    "--http-access",
    type=click.Choice(("auto", "proxy")),
    default="auto",
    help="With proxy, the node may listen beyond loopback without --http-tokens. Choose it only if all requests come "
    "through a proxy that authenticates them.",
)
@option(
    "--leave-delay-s",
    type=Seconds(0, 3600),
    default=0.0,
    help="Seconds for which a stopping node reports that it is not ready, for load balancers, before it hands off "
    "its shards.",
)
@option(
    "--request-deadline-s",
    type=Seconds(0, 3600, min_open=True),
    default=5.0,
    help="Seconds after which a request is answered with status 503 (not executed) or 504 (outcome unknown).",
)
@option(
    "--released-memory-s",
    type=Seconds(0, min_open=True, max=10 * 365 * 86_400),
    default=86_400.0,
    help="The minimum number of seconds for which released reservations are remembered.",
)
@option(
    "--keys-max",
    type=click.IntRange(0),
    default=0,
    help="The maximum number of idempotency keys that a pool takes in a day. 0 sets no limit.",
)
@option(
    "--console",
    type=click.Choice(("on", "read-only", "off")),
    default="on",
    help="Whether the operations port serves the web console at /console.",
)
@member_options
@click.pass_obj
def node(program: Program | None, /, **options: Any) -> None:
    """Run one node until SIGTERM or SIGINT.

    On a signal the node hands off its shards and exits with status 0. A second signal stops it at once. Options and
    settings are read as `actorkit node` reads them, also from the environment and from the file of --config.
    """
    logs.configure(json=not sys.stderr.isatty(), level=options.pop("log_level"))
    _check_variables()
    member = pop_member_options(options)
    check_http()
    access = Access(read_tokens(options.pop("http_tokens")), behind_proxy=options.pop("http_access") == "proxy")
    if access.is_for_loopback and not is_local(options["http"]):
        raise click.ClickException(
            f"The HTTP address {options['http']} is not loopback, so anyone who reaches it could change every pool. "
            "Give --http-tokens FILE, or --http-access proxy if only a proxy that authenticates can reach the node."
        )
    Pool.settings = PoolSettings(released_memory_s=options.pop("released_memory_s"))
    persistence = member["settings"].persistence
    for name, setting in ("keys_max", "keys_max"), ("request_deadline_s", "deadline_default_s"):
        value = options.pop(name)
        if click.get_current_context().get_parameter_source(name) is not ParameterSource.DEFAULT:
            persistence = replace(persistence, **{setting: value})
    member["settings"] = replace(member["settings"], persistence=persistence)
    # At its exit, Python would free the views object by object. In a deploy, the next node waits seconds for that.
    atexit.register(gc.freeze)
    api = partial(application, access=access, program=(program or IN_A_CLONE).hint())
    serve_api(api, grace_s=persistence.deadline_default_s + 1, entities=[Pool], **member, **options)


def _check_variables() -> None:
    """Refuse a misspelled variable: without ``ACTORKIT_HTTP_TOKENS``, for example, the node would ask for no token."""
    for name, known in unknown_variables().items():
        if known is None:
            continue
        matcher = SequenceMatcher(a=known.removeprefix("ACTORKIT_"), b=name.upper().removeprefix("ACTORKIT_"))
        if matcher.ratio() >= _MISSPELLED_RATIO:
            raise ConfigError(f"The environment variable {name} is unknown. Rename it to {known}, or unset it.")


def read_tokens(file: Path | None) -> BearerTokens | None:
    if file is None:
        return None
    try:
        return BearerTokens.parse(file.read_text("utf-8-sig"), file.absolute())
    except UnicodeDecodeError:  # Its own text quotes a byte, which may belong to a token.
        why = "it is not UTF-8; save it as UTF-8"
    except OSError as error:
        why = str(error.strerror)
    except ValueError as error:
        why = str(error)
    raise click.ClickException(f"Cannot use the tokens file {shown(str(file))}: {why}")
