"""Typed calls to a run's entity. Type checkers check their arguments and infer their replies.

The calling program need not declare the run's workflow, because all runs have the handlers of ``RunEntity``.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from actorkit.ids import PersistenceId
from actorkit.persistence.calls import NOWHERE, Call, CallTarget, Handler
from actorkit.persistence.commands import HandlerDeclaration
from actorkit.persistence.declaration import entity_type_of

if TYPE_CHECKING:
    from actorkit.workflow.storage.entity import RunEntity


P = ParamSpec("P")
R = TypeVar("R")


@cache
def run_entity() -> type[RunEntity]:
    """Return ``RunEntity``, and import it on first use.

    Declaring that entity type is slow, so the modules that ``import actorkit`` loads reach it through this function.
    """
    from actorkit.workflow.storage.entity import RunEntity

    return RunEntity


@cache
def run_handler(method: HandlerDeclaration[RunEntity, ..., Any]) -> Handler:
    """Return the handler of a command or query of ``RunEntity``."""
    return entity_type_of(run_entity()).by_stored_name[method.stored_name]


def run_call(
    target: CallTarget,
    pid: PersistenceId,
    method: HandlerDeclaration[RunEntity, P, R],
    /,
    *args: P.args,
    **kwargs: P.kwargs,
) -> Call[R]:
    """Create a call to the run ``pid``, as in ``await run_call(region, pid, RunEntity.cancel)``."""
    handler = run_handler(method)
    # Complete arguments are neither copied nor checked again: actorkit has built them from checked values.
    is_complete = not kwargs and len(args) == handler.signature.positional
    return Call(target, pid, handler, args if is_complete else handler.signature.bind(args, kwargs))


def run_message(
    run: str, method: HandlerDeclaration[RunEntity, P, None], /, *args: P.args, **kwargs: P.kwargs
) -> Call[None]:
    """Create a message to a run, for an entity to pass to ``self.send``. ``run`` has the form ``workflow/id``."""
    return run_call(NOWHERE, PersistenceId.parse(run), method, *args, **kwargs)
