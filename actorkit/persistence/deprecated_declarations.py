"""Class declarations of earlier releases: ``async def`` handlers, and handlers with names that are now reserved."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, Final

from actorkit._util.deprecation import removal_message, warn_deprecated
from actorkit.persistence.calls import Call

INSTEAD_OF_WAITING: Final = (
    'send the call instead, as in self.send(self.get(Wallet, "ann").deposit(5)), delay it with self.remind(...), or '
    "move the code that needs a reply or does I/O into a @workflow"
)

_ONCE_FREE: Final = frozenset({"context", "entity_id", "forget", "get", "remind", "send", "version"})
"""Reserved names that a subclass may still define, with a warning.

Release 0.1.0 allowed them, and actorkit itself never reads these members of ``PersistentActor``.
"""

_YIELDS_MAX: Final = 10_000


def as_plain_handler(kind: str, function: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
    """Wrap an ``async def`` handler in a plain function that runs it to its end, and fails if it suspends."""
    name = function.__qualname__
    warn_deprecated(f"Declaring the {kind} {name} with async def", since="0.2.0", advice="make it a plain def")

    @wraps(function)
    def plain(*args: Any, **kwargs: Any) -> Any:
        coroutine = function(*args, **kwargs)
        try:
            # asyncio.sleep(0) yields None. It waits for nothing, so the handler can continue at once.
            for _ in range(_YIELDS_MAX):
                if coroutine.send(None) is not None:
                    break
        except StopIteration as end:
            return end.value
        coroutine.close()
        raise RuntimeError(removal_message(f"Waiting in the {kind} {name}", since="0.1.1", advice=INSTEAD_OF_WAITING))

    return plain


def may_hide(cls: type[Any], member: str) -> bool:
    """Return whether the subclass ``cls`` may define the reserved name ``member``.

    Only names that release 0.1 allowed are accepted, and they cause a deprecation warning.
    """
    if member not in _ONCE_FREE:
        return False
    warn_deprecated(
        f"The name {cls.__qualname__}.{member}",
        since="0.2.0",
        advice=f"it hides PersistentActor.{member}, so rename it",
    )
    cls.__hides__ |= {member}
    return True


def handler_or_member(handler: Any, entity: Any, name: str) -> Any:
    """Return what ``self.get``, ``self.send`` or ``self.remind`` means in a class with a handler of that name.

    A handler takes only data. So a call with a class, a workflow or another call as an argument means the member.
    """
    if name not in ("get", "remind", "send"):
        return handler
    member = next(vars(base)[name] for base in reversed(type(entity).__mro__) if "__itself__" in vars(base))

    def either(*args: Any, **kwargs: Any) -> Any:
        for given in (*args, *kwargs.values()):
            # The user's data may have a method named ``reference`` too.
            is_workflow = type(given).__module__.startswith("actorkit.") and hasattr(given, "reference")
            if is_workflow or isinstance(given, type | Call):
                return member(entity, *args, **kwargs)
        return handler(*args, **kwargs)

    vars(either).update(options=handler.options)
    return either
