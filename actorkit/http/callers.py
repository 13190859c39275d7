"""`authorize` and `Caller`: the user, the keys, the runs and the streams of a route that is written by hand."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any, Final

from actorkit._base.serialization.public_json import encode
from actorkit.errors import ConfigurationError
from actorkit.http.access import Grant, granted
from actorkit.http.exchange import PRIVATE, Exchange
from actorkit.http.keys import key_of
from actorkit.http.run_owners import start_owned, status_if_owned
from actorkit.http.streams import StreamEvent, data_field, problem_event
from actorkit.http.visits import Visit, current_visit
from actorkit.persistence.call_context import ambient, with_user
from actorkit.workflow.declaration import Workflow
from actorkit.workflow.reference import RunReference

_WRITES_PER_TURN: Final = 8
_GRANTS_MAX: Final = 100
"""A WebSocket may authorize each of its messages."""


async def authorize[T](check: Callable[[T], object], request: T) -> Caller:
    """Admit the present request as a user: `caller = await authorize(check, request)`.

    The user is in `actorkit.context` for the rest of the request. In FastAPI, call it in an `async def` dependency.

    Args:
        check: A plain or async function that gets `request`. It answers as the `authorize` of an `Api` does: `Allow`
            admits the request, anything else gives status 403, and a raised `Problem` gives its own status.
        request: The framework's request, or whatever else `check` needs, such as a token.

    Raises:
        Problem: The request is not allowed.
        ConfigurationError: Neither `actorkit node` nor `actorkit.testing.hosted` serves the request.
    """
    visit = current_visit.get()
    if visit is None:
        raise ConfigurationError(
            "authorize() works only in a request that `actorkit node --api` serves. In a test, wrap the application "
            "with actorkit.testing.hosted()."
        )
    grant = await granted(check, request)
    before = ambient.get()
    trace = with_user(before, grant.allow.recorded_user)
    if trace is not before:
        ambient.set(trace)
    if len(visit.grants) < _GRANTS_MAX:
        visit.grants += (grant,)
    return Caller(visit, grant)


class Caller:
    """The client of one request, as `authorize` has admitted it."""

    __slots__ = ("_grant", "_visit")

    def __init__(self, visit: Visit, grant: Grant) -> None:
        """Internal."""
        self._visit = visit
        self._grant = grant

    @property
    def user(self) -> str:
        """The user that `check` has named, or an empty string."""
        return self._grant.allow.user

    @property
    def only(self) -> dict[str, Any]:
        """The conditions that `check` has given, for `view.select(**caller.only)`."""
        return self._grant.allow.only

    @property
    def key(self) -> str | None:
        """The request's `Idempotency-Key` in a form that differs between users, or `None` without that header.

        Pass it on: `bike.unlock.options(idempotency_key=caller.key)()`. An invalid key raises a `Problem`.
        """
        key = key_of(self._grant.allow, self._visit.headers)
        self._visit.scoped_key = key or ""
        return key

    @property
    def deadline_s(self) -> float:
        """The part of `PersistenceSettings.deadline_default_s` that was left when the node admitted the request."""
        return self._visit.deadline_s

    async def start[**P, R](
        self, workflow: Workflow[P, R], id: str, /, *args: P.args, **kwargs: P.kwargs
    ) -> RunReference[P, R]:
        """Start a run that belongs to this user, unless they have started it before, and return its reference.

        Raises:
            Problem: Status 409 if another user or your code has started a run of this id.
        """
        run = self._visit.node.system.get(workflow, id)
        await start_owned(self._grant.allow, run, id, lambda owned: owned.start(*args, **kwargs))
        return run

    async def run[**P, R](self, workflow: Workflow[P, R], id: str) -> RunReference[P, R]:
        """Return the reference to a run of this user, or to any run after `Allow(user, any_run=True)`.

        Raises:
            Problem: Status 404 if there is no such run, or it belongs to another user.
        """
        run = self._visit.node.system.get(workflow, id)
        await status_if_owned(self._grant.allow, run)
        return run

    async def stream(self, events: AsyncGenerator[Any]) -> Any:
        """Answer with server-sent events: `return await caller.stream(events())`.

        The stream has the heartbeats and limits of `ApiSettings`. It ends when the client leaves, when the node stops,
        and when any `check` of the request, called again, gives another answer. The generator is then cancelled and
        closed.

        Args:
            events: Yields values to send as JSON, `StreamEvent`s, or lists of `StreamEvent`s to send in one write. The
                response begins before the generator runs, so its error becomes a last event named `problem`.

        Returns:
            The response of aiohttp or Starlette, which the route must return.
        """
        streams = self._visit.node.own_streams
        others = [grant for grant in self._visit.grants if grant is not self._grant]

        async def send(exchange: Exchange) -> None:
            async with aclosing(events):
                await streams.serve(exchange, PRIVATE, self._grant, self._chunks(events), other_grants=others)

        return await self._visit.stream(send)

    async def _chunks(self, events: AsyncGenerator[Any]) -> AsyncGenerator[bytes]:
        yield b""  # The response begins now, because the first event may be far off.
        sent = 0
        try:
            async for event in events:
                yield _encoded(event)
                sent += 1
                # A write to a fast client does not wait, so a backlog would keep the loop from all other work.
                if sent % _WRITES_PER_TURN == 0:
                    await asyncio.sleep(0)
        except Exception as error:  # noqa: BLE001 - the client gets a problem, and unexpected errors are logged
            where = f"the stream {getattr(events, '__qualname__', '')}"
            yield problem_event(self._visit.problem_of(error, where))


def _encoded(item: Any) -> bytes:
    match item:
        case StreamEvent():
            return item.encoded()
        case [StreamEvent(), *_]:
            return b"".join(map(_encoded, item))
        case _:
            return data_field(encode(item))
