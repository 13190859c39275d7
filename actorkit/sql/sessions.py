"""The application's SQLAlchemy session, confined to a step's transaction."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, get_type_hints

from actorkit._util.introspection import signature_of
from actorkit.errors import HoldRun
from actorkit.logs import get_logger
from actorkit.workflow.attempt.scope import Attempt

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.orm import Session

_log = get_logger("actorkit.workflow")

SESSION_OPTIONS: Final[dict[str, Any]] = {"join_transaction_mode": "create_savepoint", "expire_on_commit": False}
"""The session's ``commit`` and ``rollback`` act on a savepoint, so they cannot separate the effects from the row."""


def annotated_class(function: Callable[..., Any], parameter: str, base: type[Any]) -> type[Any]:
    """Return the parameter's annotation if that is a session class with the usual arguments, and otherwise ``base``."""
    annotated = SimpleNamespace(__annotations__={"session": signature_of(function).parameters[parameter].annotation})
    try:
        declared = get_type_hints(annotated, inspect.unwrap(function).__globals__)["session"]
        if not issubclass(declared, base):
            return base
        signature_of(declared).bind(bind=None, **SESSION_OPTIONS)
    except (NameError, AttributeError, TypeError):  # For example, the name is imported only for type checkers.
        return base
    return declared


def confine(session: Session, connection: Connection, step: str) -> None:
    """Send all of the session's statements through ``connection``, and keep its ``after_commit`` listeners waiting."""
    choose = session.get_bind

    def get_bind(*args: Any, **kwargs: Any) -> Connection:
        engine = choose(*args, **kwargs).engine
        if engine is not connection.engine:
            raise HoldRun(
                f"The session of step {step!r} sends a statement to another engine, {engine}, which would commit "
                "separately. Give the step a session with one engine."
            )
        return connection

    patched: Any = session
    patched.get_bind = get_bind
    patched.dispatch.after_commit = _Deferred(patched.dispatch.after_commit.for_modify(patched.dispatch))


def announce_commit(session: Session, attempt: Attempt) -> None:
    """Call the ``after_commit`` listeners of a confined session, whose transaction has now really committed."""
    patched: Any = session
    try:
        patched.dispatch.after_commit.listeners(session)
    except Exception as error:  # noqa: BLE001 - no error can change the outcome of a step that has committed
        _log.error("workflow.after_commit_failed", run=attempt.run, step=attempt.step, exc_info=error)


class _Deferred:
    """Stands in for an event's listeners, because SQLAlchemy has no option to postpone an event."""

    def __init__(self, listeners: Any) -> None:
        self.listeners = listeners

    def __call__(self, _: Session) -> None:
        """Ignore the release of a savepoint."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.listeners, name)
