"""`Visit`: one request of a user's application, from its admission to the headers of its response. Does no I/O."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from typing import Any, Final

from actorkit._base.ids import PersistenceId
from actorkit._base.write_tokens import Block, Record, Writes, current_block
from actorkit.errors import ActorkitError, OutcomeUnknown
from actorkit.http.access import Grant
from actorkit.http.current import ServingNode
from actorkit.http.exchange import TOKEN_HEADER, Exchange
from actorkit.http.failures import TryAgain, problem_of
from actorkit.http.owners import add_owner_hint
from actorkit.http.rules import NO_RULES
from actorkit.persistence.calls import Call
from actorkit.problems import Problem

_IN_PART: Final = "A part of the request may have been executed. Check the current state before you retry it."
_COMMANDS_MAX: Final = 100
"""A request with this many commands counts as one that has written without a key."""

current_visit: Final[ContextVar[Visit | None]] = ContextVar("actorkit_visit", default=None)


class Visit(ABC):
    """Watches the calls of one request. Each request has a task and a context of its own.

    Nothing that a visit refers to may refer to the visit after ``end``. A cycle would leave each request to the garbage
    collector, which more than doubles the 99th percentile.
    """

    deadline_s = 0.0
    """The part of the default deadline that was left when the node admitted the request."""
    scoped_key = ""
    """The key that a ``Caller`` has given to the route."""
    grants: tuple[Grant, ...] = ()
    _writes: Writes | None = None
    _entity: PersistenceId | None = None
    _has_other_entities = False

    def __init__(self, node: ServingNode, headers: Mapping[str, str]) -> None:
        self.node = node
        self.headers = headers
        self._loop = asyncio.get_running_loop()
        self._begun_s = self._loop.time()
        self._commands: list[Call[Any]] = []
        self._block = Block(None, None)
        self._block.on_call = self._note_call
        current_block.set(self._block)
        current_visit.set(self)

    @abstractmethod
    async def stream(self, send: Callable[[Exchange], Awaitable[None]]) -> Any:
        """Return the framework's response for a stream that ``send`` writes."""

    async def drop_stalled_client(self) -> None:  # noqa: B027 - aiohttp's exchange has the connection itself
        """Break off a connection whose client does not read. An ASGI server would keep it for ever."""

    def end(self) -> None:
        """Stop watching. A task of the request may outlive it."""
        self._block.record = None
        self._block.on_call = None
        self._commands.clear()
        for grant in self.grants:
            grant.request = None  # A middleware may have stored the caller in the request.

    def read_token(self) -> None:
        """Raise ``InvalidToken`` now, before the route can write."""
        if self.node.rules.write_tokens:
            self._block.record = Record()
            self._writes = Writes([self.headers.get(TOKEN_HEADER, "")], self._block.record)

    @property
    def token(self) -> str | None:
        """The client's token with the writes so far, or ``None`` if the application has no write tokens."""
        if self._writes is None:
            return None
        return self._writes.token

    def _note_call(self, call: Call[Any]) -> None:
        kind = call.handler.kind
        if self._entity is None:
            self._entity = call.pid
        if kind.is_transaction or call.pid != self._entity:
            self._has_other_entities = True
        if kind.writes and len(self._commands) < _COMMANDS_MAX:
            self._commands.append(call)

    def respond(self, method: str, route: str, status: int) -> dict[str, str]:
        """Count the request, and return the headers that its response gets unless it has them."""
        rules = self.node.rules
        system = self.node.system
        headers: dict[str, str] = {}
        if self._writes is not None and self._writes.has_new_entries:
            headers[TOKEN_HEADER] = self._writes.token
        if rules.owner_header is not None and system.is_running:
            owner = None
            if self._entity is not None and not self._has_other_entities:
                owner = system.region.owner_of(self._entity)
            add_owner_hint(headers, system.node, owner, rules.owner_header)
        if rules.metric is not None:
            rules.metric.observe(method, route, status, self._loop.time() - self._begun_s)
        return headers

    def problem_of(self, error: Exception, where: str) -> Problem:
        """Convert an error that has escaped from the route, and log an unexpected one.

        A route may make several calls. The error of one call says nothing about the others, so "send it again" is true
        only if none of them can have written, or each has the client's key.
        """
        is_keyed = self._is_keyed()
        problem = problem_of(error, where, self.node.rules.statuses, wrote=True, keyed=is_keyed)
        if not is_expected(error):
            problem.detail = _IN_PART
        is_from_route = isinstance(error, Problem) and not isinstance(error, TryAgain)
        may_have_written = len(self._commands) == _COMMANDS_MAX or any(map(_may_have_written, self._commands))
        if is_from_route or not problem.retryable or not may_have_written:
            return problem
        if is_keyed and isinstance(error, TryAgain):
            return problem
        if is_keyed:
            return Problem.of(OutcomeUnknown(where, "one of its calls has failed"), keyed=True)
        return Problem(504, "outcome-unknown", _IN_PART)

    def _is_keyed(self) -> bool:
        """Return whether the request has written, and only with keys that a retry would have too."""
        sent = self.headers.get("Idempotency-Key")
        has_opted_in = bool(self.scoped_key) or self.node.rules is not NO_RULES
        if not (sent and has_opted_in and 0 < len(self._commands) < _COMMANDS_MAX):
            return False
        return all(call.key is not None and self._is_derived(call.key, sent) for call in self._commands)

    def _is_derived(self, key: str, sent: str) -> bool:
        if self.scoped_key and self.scoped_key in key:
            return True
        return key == sent or key.endswith((f":{sent}", f"/{sent}"))


def _may_have_written(call: Call[Any]) -> bool:
    """Return False only for a command that has failed without an effect."""
    future = getattr(call, "future", None)
    if future is None or not future.done() or future.cancelled():
        return True
    return call.has_reply or call.in_doubt or call.handler.is_of_run


def is_expected(error: BaseException | None) -> bool:
    """Return whether an error is an answer, such as a rejection. A bug must reach the middleware as an exception."""
    return isinstance(error, Problem) or (isinstance(error, ActorkitError) and Problem.of(error).status != 500)
