"""The signature of a handler as data: what its arguments and its reply are, and how they are stored and travel.

Arguments become a map by the names of the parameters, so that they mean the same to a release that has others beside
them, or in another order. All of them are stored and sent, since a default may change. Where two calls are compared,
those that have their default are left out: a release that does not know them yet takes the call, and one that has them
since gives the first answer again.
"""

from __future__ import annotations

import collections.abc
import inspect
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import deepcopy
from hashlib import blake2b
from types import UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin, get_type_hints

import msgspec

from actorkit.errors import DeclarationError, ValueTooLarge
from actorkit.serialization.encoding import UNDECODABLE, Encoding, are_plain, plain_fields, read_json
from actorkit.serialization.model_types import storable
from actorkit.serialization.models import dumped
from actorkit.serialization.values import NO_DEFAULT, canonical, fields_of
from actorkit.serialization.varying_defaults import earlier_defaults

__all__ = ["Signature", "hints_of"]

_POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)

_LEFT_OPEN: Final[dict[Any, type[Any]]] = {
    collections.abc.Sequence: list,
    collections.abc.Collection: list,
    collections.abc.Set: set,
}
"""Types of parameters that take several kinds of collections, and the one that handlers get."""

_encode: Final = msgspec.msgpack.Encoder(enc_hook=dumped).encode


class Signature:
    """Parameters and reply of one handler. Raises ``DeclarationError`` where they are not declared or not encodable."""

    def __init__(
        self, owner: str, function: Callable[..., Any], namespace: Mapping[str, Any], *, bound: bool = True
    ) -> None:
        """``bound``: the first parameter is given by whoever runs it, and no argument."""
        self.name = function.__name__
        self.where = f"{owner}.{self.name}"
        hints = hints_of(self.where, function, namespace)
        if "return" not in hints:
            raise DeclarationError(f"{self.where} has no return annotation. Add one, or -> None if it returns nothing.")
        parameters = list(inspect.signature(function).parameters.values())[bound:]
        fields = [self._field(parameter, hints) for parameter in parameters]
        self._left_open = {name: kind for name in hints if (kind := _kind_left_open(hints[name])) is not None}
        self.positional = sum(parameter.kind in _POSITIONAL for parameter in parameters)
        self.keyword_only = tuple(p.name for p in parameters if p.kind is inspect.Parameter.KEYWORD_ONLY)
        self.returns = hints["return"]
        self.reply = Encoding(self.returns, f"The return type of {self.where} cannot be serialized")
        try:
            self._struct = msgspec.defstruct(
                f"{self.name}_arguments", fields, frozen=True, kw_only=True, forbid_unknown_fields=True, gc=False
            )
        except TypeError as error:
            raise DeclarationError(f"The parameters of {self.where} cannot be serialized: {error}") from error
        self._arguments = Encoding(self._struct, f"The parameters of {self.where} cannot be serialized")
        self.depends_on_schema = self._arguments.depends_on_schema or self.reply.depends_on_schema
        """See ``Encoding``."""
        self.arguments_are_values = self._arguments.is_value
        self.has_records = self._arguments.has_records
        """True if there are records among the arguments: another release may know other fields of them."""
        info = msgspec.inspect.type_info(self._struct)
        self._plain = plain_fields(info)
        """The classes of each argument that need no closer look and no copy."""
        self._names = [name for name, _ in fields_of(self._struct)]
        self._in_order = msgspec.defstruct(self.name, self._names, gc=False)
        """Gives bound arguments their names."""
        self._defaults = tuple(default() for _, default in fields_of(self._struct))
        self._rest_defaults = [self._defaults[count:] for count in range(len(self._names) + 1)]
        """The defaults that follow each number of positional arguments."""
        self._by_name = sorted((name, n, canonical(self._defaults[n])) for n, name in enumerate(self._names))
        """The parameters in the order of a digest, each with its place and its default."""
        self.may_be_cut = self.has_records or any(default is not NO_DEFAULT for default in self._defaults)
        """True if calls may mean the same to a release that does not know all of their parts."""
        self.earlier_arguments: Callable[[str, tuple[Any, ...]], Iterable[tuple[Any, ...]]] | None = None
        """For arguments that contain a digest: gives those that the same call to this entity type once had."""

    def _field(self, parameter: inspect.Parameter, hints: Mapping[str, Any]) -> Any:
        name, default = parameter.name, parameter.default
        if parameter.kind not in _POSITIONAL and parameter.kind is not inspect.Parameter.KEYWORD_ONLY:
            raise DeclarationError(
                f"{self.where} takes *{name}, but arguments are stored by name. Declare each parameter explicitly."
            )
        if name not in hints:
            raise DeclarationError(f"The parameter {name!r} of {self.where} has no type annotation. Add one.")
        declared = hints[name]
        if default is inspect.Parameter.empty:
            return name, declared
        encoding = Encoding(declared, f"The parameters of {self.where} cannot be serialized")
        try:
            default = encoding.store(_of_kind(_kind_left_open(declared), default), name)[1]
        except TypeError as error:
            raise DeclarationError(
                f"The default of a parameter of {self.where} does not match its type: {error}"
            ) from error
        # Whoever gets a default may change it.
        make = (lambda: default) if encoding.is_value else (lambda: deepcopy(default))
        return name, declared, msgspec.field(default_factory=make)

    def as_record(self) -> type[msgspec.Struct]:
        """All that calls send, there and back: a record of the arguments and of ``return``."""
        arguments = [(field.name, field.type) for field in msgspec.structs.fields(self._struct)]
        return msgspec.defstruct(self.name, [*arguments, ("return", storable(self.returns))])

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[Any, ...]:
        """The arguments in the parameters' order, defaults filled in, sharing nothing mutable with the caller.

        Raises ``TypeError`` where the call does not fit the signature, as a plain call would, or where a value is not
        of its parameter's declared type, or would be another one at another node: that is told to the caller, before
        anybody else builds on it.
        """
        if not kwargs and (count := len(args)) <= self.positional:
            filled = args + self._rest_defaults[count]
            if are_plain(filled, self._plain):
                return filled
        if len(args) > self.positional:
            raise TypeError(f"{self.where} takes at most {self.positional} positional arguments, not {len(args)}.")
        named = dict(zip(self._names, args, strict=False))
        if twice := named.keys() & kwargs.keys():
            raise TypeError(f"{self.where} got two values for {', '.join(map(repr, sorted(twice)))}.")
        named.update(kwargs)
        for name, kind in self._left_open.items():
            if name in named:
                named[name] = _of_kind(kind, named[name])
        try:
            bound = self._struct(**named)
        except TypeError as error:
            options = sorted(kwargs.keys() & {"idempotency_key", "deadline_s"} - {*self._names})
            hint = f"; write {self.name}.options({options[0]}=...)(...)" if options else ""
            raise TypeError(f"{self.where}: {error}{hint}") from None
        values = msgspec.structs.astuple(bound)
        if are_plain(values, self._plain):
            return values
        try:
            return msgspec.structs.astuple(self._arguments.store(bound)[1])
        except ValueTooLarge as error:
            raise ValueTooLarge(self._about_arguments(error)) from None
        except TypeError as error:
            raise TypeError(self._about_arguments(error)) from error.__cause__

    def encode(self, bound: tuple[Any, ...]) -> bytes:
        """The arguments as they are stored and travel: each of them, since another release may have other defaults."""
        return self._arguments.encode(self._in_order(*bound))

    def decode(self, arguments: bytes) -> tuple[Any, ...]:
        """Decodes arguments. Raises ``TypeError`` where the bytes do not fit the signature."""
        try:
            return msgspec.structs.astuple(self._arguments.decode(arguments))
        except UNDECODABLE as error:
            raise TypeError(self._about_arguments(error)) from error

    def from_json(self, arguments: str) -> tuple[Any, ...]:
        """Arguments out of a JSON object, in which numbers may stand as text, and moments as seconds.

        Raises ``TypeError`` where they do not fit the signature.
        """
        try:
            given = read_json(arguments.removeprefix("\ufeff"), self._struct)
            return msgspec.structs.astuple(self._arguments.store(given)[1])
        except (*UNDECODABLE, TypeError) as error:
            raise TypeError(self._about_arguments(error)) from error

    def decode_sent(self, arguments: bytes, digest: bytes) -> tuple[Any, ...]:
        """Reads the arguments of a call that another release may have made, with more parameters or fields of records.

        What is not known here is left out where the call means the same without it, by its ``digest``: where it had its
        default. Raises as ``decode``, and where something would be lost.
        """
        try:
            args = self.decode(arguments)
        except TypeError:
            try:
                members = msgspec.msgpack.decode(arguments, type=dict[str, msgspec.Raw])
            except UNDECODABLE:
                members = {}
            known = {name: value for name, value in members.items() if name in self._names}
            if len(known) == len(members):
                raise
            args = self.decode(_encode(known))
            if self.digest(args) != digest and digest not in self.earlier_digests(args):
                raise
            return args
        # The digest alone does not tell: what is a default here may have been none there.
        may_lack = self.has_records and self.digest(args) != digest
        lacks = may_lack and Counter(_names_in(arguments)) - Counter(_names_in(self.encode(args)))
        if lacks and digest not in self.earlier_digests(args):
            raise TypeError("the node runs another release, which does not know all the fields that were sent")
        return args

    def _about_arguments(self, error: Exception) -> str:
        return f"{self.where}: {error}".replace("at `$.", "at `").replace("at `", "in the argument `")

    def digest(self, bound: tuple[Any, ...], defaults: Mapping[int, Any] | None = None) -> bytes:
        """Tells calls that mean something else apart, and those of another handler."""
        values: list[Any] = [self.name]
        for name, place, default in self._by_name:
            if (value := canonical(bound[place], defaults)) != default:
                values.append((name, value))
        return blake2b(_encode(values), digest_size=16).digest()

    def earlier_digests(self, bound: tuple[Any, ...], entity_type: str = "") -> Iterator[bytes]:
        """Yields the digests that this call had while a field's default was another one, such as yesterday's date."""
        if self.earlier_arguments is not None:
            yield from map(self.digest, self.earlier_arguments(entity_type, bound))
        elif self.has_records:
            yield from (self.digest(bound, defaults) for defaults in earlier_defaults(bound))

    def is_digest_of(self, stored: bytes, bound: tuple[Any, ...], entity_type: str = "") -> bool:
        """True if the digest stored with an idempotency key is that of this call, whichever release stored it."""
        if stored == self.digest(bound) or stored in self.earlier_digests(bound, entity_type):
            return True
        # Journal schema 1 digested the arguments by position. Parameters with defaults may have been added since.
        while stored != blake2b(self.name.encode() + b"\0" + _encode(bound), digest_size=16).digest():
            if not bound or canonical(bound[-1]) != canonical(self._defaults[len(bound) - 1]):
                return False
            bound = bound[:-1]
        return True

    def taking_bound(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """The handler's function, callable with its instance, if it has one, and arguments as ``bind`` gives them."""
        if not self.keyword_only:
            return function

        def invoke(*given: Any) -> Any:
            named = len(self.keyword_only)
            return function(*given[:-named], **dict(zip(self.keyword_only, given[-named:], strict=True)))

        return invoke

    def taking_copies(self, method: Callable[..., Any]) -> Callable[..., Any]:
        """The same for a handler, which may change its arguments and may run again: it gets fresh copies each time."""
        invoke = self.taking_bound(method)

        def with_copies(actor: Any, *bound: Any) -> Any:
            return invoke(actor, *self.decode(self.encode(bound)))

        return invoke if self.arguments_are_values else with_copies


def hints_of(where: str, function: Callable[..., Any], namespace: Mapping[str, Any]) -> dict[str, Any]:
    """The types that a function is annotated with. Raises ``DeclarationError`` for one that cannot be resolved."""
    try:
        return get_type_hints(function, localns=dict(namespace), include_extras=True)
    except NameError as error:
        raise DeclarationError(
            f"An annotation of {where} cannot be resolved: {error}. Import its types at run time in the module that "
            "defines it."
        ) from error


def _kind_left_open(declared: Any) -> type[Any] | None:
    """The kind of collection that handlers get where the type of a parameter, as ``Sequence[str]``, does not say it."""
    origin = get_origin(declared)
    if origin in (Annotated, Union, UnionType):
        return next(filter(None, map(_kind_left_open, get_args(declared))), None)
    return _LEFT_OPEN.get(origin or declared) if isinstance(origin or declared, type) else None


def _of_kind(kind: type[Any] | None, value: Any) -> Any:
    """The value, or what a tuple or frozenset becomes for a handler that does not insist on one."""
    return value if kind is None or type(value) not in (tuple, frozenset) else kind(value)


def _names_in(arguments: bytes) -> Iterator[Any]:
    """The names in all maps."""
    left = [msgspec.msgpack.decode(arguments)]
    while left:
        part = left.pop()
        if isinstance(part, dict):
            yield from part
            left += part.values()
        elif isinstance(part, list):
            left += part
