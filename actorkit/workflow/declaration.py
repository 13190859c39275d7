"""Workflow: what ``@workflow`` makes of an async function, and the reference to one of its runs."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar, cast, overload

from actorkit.errors import DeclarationError
from actorkit.ids import PersistenceId
from actorkit.persistence.calls import CallTarget
from actorkit.persistence.encoding import check_size
from actorkit.persistence.signatures import Signature
from actorkit.workflow.history import GIVEN_MAX_BYTES, Beginning, RunHistory
from actorkit.workflow.reference import RunReference
from actorkit.workflow.run import Run
from actorkit.workflow.steps import visible_names

__all__ = ["Workflow", "workflow"]

P = ParamSpec("P")
R = TypeVar("R")


class Workflow(Generic[P, R]):
    """A function marked with ``@workflow``; its runs are started by ``system.get(transfer, "t-17")``."""

    def __init__(
        self, function: Callable[Concatenate[Run, P], Coroutine[Any, Any, R]], *, name: str = "", version: int = 1
    ) -> None:
        if not inspect.iscoroutinefunction(function):
            raise DeclarationError(f"@workflow decorates an async function, not {function!r}")
        if type(version) is not int or version < 1:
            raise DeclarationError(f"the version of {function.__qualname__} is at least 1, and whole, not {version}")
        self.function = function
        self.name = name or function.__name__
        self.version = version
        self.signature = Signature(function.__module__, function, visible_names(function))
        self.__doc__ = function.__doc__
        self.runs: type[RunHistory] = type(function.__name__, (RunHistory,), {"workflow": self}, name=self.name)
        """The entities that its runs are."""

    def beginning(self, *args: P.args, **kwargs: P.kwargs) -> Beginning:
        """Returns the beginning of a run with these arguments. Raises ``TypeError`` where they do not fit."""
        bound = self.signature.bind(args, kwargs)
        arguments = self.signature.encode(bound)
        check_size(f"what {self.name} is given", arguments, GIVEN_MAX_BYTES)
        return Beginning(self.version, arguments, self.signature.digest(bound))

    def reference(self, target: CallTarget, id: str) -> RunReference[P, R]:
        """The run of that id; for whoever ``get``s it."""
        pid = PersistenceId.checked(self.name, id)
        return RunReference(target, pid, self.beginning, self.signature.reply)

    def body(self, run: Run, arguments: bytes) -> Coroutine[Any, Any, R]:
        """Returns the body to run. Raises ``TypeError`` where the arguments do not fit any more."""
        bound = self.signature.decode_sent(arguments, b"")
        invoke = self.signature.taking_bound(self.function)
        return cast("Coroutine[Any, Any, R]", invoke(run, *bound))

    def __repr__(self) -> str:
        return f"<workflow {self.name}>"


@overload
def workflow(function: Callable[Concatenate[Run, P], Coroutine[Any, Any, R]], /) -> Workflow[P, R]: ...
@overload
def workflow(
    *, name: str = "", version: int = 1
) -> Callable[[Callable[Concatenate[Run, P], Coroutine[Any, Any, R]]], Workflow[P, R]]: ...
def workflow(function: Any = None, /, *, name: str = "", version: int = 1) -> Any:
    """Declares work over several entities, and over time, which goes on after any crash, on any node.

    ::

        @workflow
        async def transfer(run: Run, source: str, target: str, cents: int) -> None:
            payer, payee = run.get(Wallet, source), run.get(Wallet, target)
            await run.do(payer.hold(run.id, -cents), undo=payer.cancel(run.id))
            await run.do(payee.hold(run.id, cents), undo=payee.cancel(run.id))
            run.commit()
            await asyncio.gather(payer.confirm(run.id), payee.confirm(run.id))

    It returns its result; ``raise Rejected`` (also an entity's refusal that it does not catch), a cancellation or its
    own timeout undo what it has done, and are its caller's refusal; any other error *holds* it, with nothing undone,
    until the next release or ``actorkit runs retry``.

    A run keeps the ``version`` that it was started with: raise it to change code that runs may be in the middle of, and
    ask ``if run.version >= 2``. ``name`` is the name of the runs' entity type.
    """
    make: Any = partial(Workflow, name=name, version=version)
    return make if function is None else make(function)
