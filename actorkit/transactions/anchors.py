"""The idempotency key of ``transact``. A retry may read other values and call other entities, but it visits the anchor.

So the anchor stores the function's outcome, as the reply of the transaction's last call (``checks.RESULT``). That
call's digest covers the function's name and arguments. The outcome is a result, a rejection, or the indexes of the
calls whose replies are the result. Those replies stay with their own entities, and so do not outlive an erasure.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from hashlib import blake2b
from inspect import unwrap
from types import UnionType
from typing import Any, Final, Union, get_args, get_origin

import msgspec

from actorkit.errors import DeclarationError, Rejected
from actorkit.persistence.calls import Handler
from actorkit.persistence.commands import EntityReference
from actorkit.persistence.kinds import COMMAND
from actorkit.serialization.signatures import Signature, hints_of
from actorkit.transactions.api import Item
from actorkit.transactions.checks import RESULT, outcome_of
from actorkit.transactions.function_run import Reply, Transaction
from actorkit.transactions.records import TransactionRecord

_INDEXES: Final = b"@"
_KEY_MAX_CHARS: Final = 256


class NotStored(Rejected, code="actorkit.result-not-stored", remembered=False):
    """Stands in for an error of the function that is not stored. The reads were current, and the key is unused."""


class Anchor:
    """Makes the last call of each attempt, and reads the outcome that it has stored."""

    def __init__(self, anchor: object, key: str, function: Callable[..., Any], args: tuple[Any, ...]) -> None:
        if not isinstance(anchor, EntityReference):
            raise TypeError(
                "transact(...) needs an anchor with its idempotency key: the entity that stores the result, as in "
                "anchor=system.get(Order, id). A retry must name the same one."
            )
        self._pid, handlers = anchor.__referent__()
        if not any(each.in_transactions and not each.kind.is_sharded for each in handlers.values()):
            raise TypeError(f"The anchor {self._pid} cannot take part in transactions. Use an entity of your own.")
        self._handler = _handler_of(function)
        self._args = self._handler.signature.bind(args, {})
        # Other entities store the key too, and an entity that many read must not confuse the keys of two anchors.
        self.key = f"{key}@{self._pid}"
        if len(self.key) > _KEY_MAX_CHARS:
            self.key = blake2b(self.key.encode(), digest_size=32).hexdigest()

    def for_result(self, result: object) -> Item:
        encoded, _ = self._handler.signature.reply.store(result, f"the result of {self._handler.signature.where}")
        return self._item(outcome_of(encoded, None))

    def for_replies(self, indexes: int | list[int]) -> Item:
        return self._item(_INDEXES + msgspec.msgpack.encode(indexes))

    def for_error(self, error: Exception) -> Item:
        if isinstance(error, Rejected) and error.remembered:
            return self._item(outcome_of(b"", error))
        return self._item(outcome_of(b"", NotStored()))

    def _item(self, outcome: bytes) -> Item:
        return Item(self._pid, self._handler, self._args, outcome, len(outcome) + 4 * len(self._pid.id))

    def result_in(self, record: TransactionRecord, replies: Callable[[int | list[int]], Any]) -> Any:
        """Return the stored result. ``replies`` decodes those of the record's calls."""
        outcome = msgspec.msgpack.decode(record.calls[-1].reply, type=bytes)
        if outcome.startswith(_INDEXES):
            return replies(msgspec.msgpack.decode(outcome[1:], type=int | list[int]))
        return self._handler.signature.reply.decode(outcome[1:])


@lru_cache(256)
def _handler_of(function: Callable[..., Any]) -> Handler:
    name = getattr(function, "__name__", "<")
    if name.startswith("<"):
        raise DeclarationError(
            "With an idempotency key, transact(...) needs a named function with type annotations, because the key is "
            "bound to its name and arguments. Pass the arguments to transact(...), not through a lambda or partial."
        )
    # A linter moves an import that only annotations use under ``if TYPE_CHECKING``.
    defined = getattr(unwrap(function), "__globals__", {})
    namespace = {cls.__name__: cls for cls in (Reply, Transaction) if cls.__name__ not in defined}
    returns = hints_of(name, function, namespace).get("return")
    signature = Signature(function.__module__, function, namespace, returns=_without_replies(returns))
    return Handler(COMMAND, signature, RESULT, None)


def _without_replies(declared: Any) -> Any:
    """Return the type of the results that the anchor stores itself."""
    members = (declared,)
    if get_origin(declared) in (Union, UnionType):
        members = get_args(declared)
    plain = [each for each in members if Reply not in (each, get_origin(each))]
    if len(plain) == len(members):
        return declared
    return Union[tuple(plain or [None])]  # noqa: UP007 - the members are known only now
