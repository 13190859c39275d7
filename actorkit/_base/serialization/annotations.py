"""Reads a user's annotations, and looks through the aliases, unions and type variables in them.

Python evaluates an annotation only when it is read. Reading one may therefore raise ``NameError``, or carry out a
``lazy import``. So read only the annotations whose types are needed.
"""

import re
from annotationlib import Format, call_annotate_function, get_annotations
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from types import FunctionType, LazyImportType, NoneType, SimpleNamespace
from typing import Annotated, Any, Final, TypeVar, Union, get_args, get_origin, get_type_hints

from actorkit.errors import DeclarationError

type Scope = Mapping[Any, Any]
"""The type that each type variable stands for."""

_VARIABLE: Final = re.compile(r"(?<![\w.])[^\W\d]\w*")
_union: Final[Any] = Union


# -------------------------------------------------------------------------------------------------- aliases and unions


def is_alias(declared: Any) -> bool:
    """Return whether a ``type`` statement has made this type, which may have arguments."""
    return type(get_origin(declared) or declared).__name__ == "TypeAliasType"


def alias_value(alias: Any) -> Any:
    """Return the right side of an alias's ``type`` statement, with the alias's arguments filled in."""
    origin = get_origin(alias) or alias
    if origin.__value__ is None:
        return NoneType
    parameters = origin.__type_params__
    given = get_args(alias)
    if given and parameters == getattr(origin.__value__, "__parameters__", ()):
        return origin.__value__[given]  # This also spreads the arguments for a ``*Ts``.
    scope = dict(zip(parameters, given, strict=False))
    return substituted(origin.__value__, scope)


def written_in(declared: Any) -> Iterator[Any]:
    """Yield a type, its arguments and the values of its aliases, at any depth. The fields of records are left out."""
    pending = [declared]
    aliases: set[Any] = set()
    while pending:
        each = pending.pop()
        yield each
        pending += get_args(each)
        if is_alias(each) and (origin := get_origin(each) or each) not in aliases:
            aliases.add(origin)
            pending.append(origin.__value__)


def without_aliases(declared: Any) -> Any:
    """Return a type as it is written without ``type`` statements. An alias that contains itself stays."""
    origin = get_origin(declared)
    given = get_args(declared)
    if is_alias(declared):
        alias = origin or declared
        if any(each is alias or get_origin(each) is alias for each in written_in(alias.__value__)):
            return declared
        return without_aliases(alias_value(declared))
    parts = tuple(map(without_aliases, given))
    if all(part is before for part, before in zip(parts, given, strict=True)):
        return declared
    if len(parts) == 1:
        return origin[parts[0]]
    return origin[parts]


def union_members(declared: Any) -> tuple[Any, ...]:
    """Return the members of a union, also behind aliases. Any other type is its own only member."""
    declared = without_aliases(declared)
    if get_origin(declared) is Union:
        return get_args(declared)
    return (declared,)


def without_member(declared: Any, member: object) -> Any:
    """Remove a member from a union, which may have metadata."""
    if get_origin(declared) is Annotated:
        inner, *metadata = get_args(declared)
        return get_origin(declared)[without_member(inner, member), *metadata]
    return union_of([each for each in union_members(declared) if each is not member] or [None])


def union_of(members: Collection[Any]) -> Any:
    return _union[tuple(members)]


# ------------------------------------------------------------------------------------------------------ type variables


def substituted(hint: Any, scope: Scope) -> Any:
    """Replace the type variables in a hint as msgspec does, also those of a generic class without arguments."""
    if isinstance(hint, TypeVar):
        return scope.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ())
    if scope and isinstance(parameters, tuple) and parameters:
        return hint[tuple(scope.get(each, each) for each in hint.__parameters__)]
    return hint


def scopes_of(cls: Any, given: tuple[Any, ...] = ()) -> dict[Any, Scope]:
    """Return the type arguments that a class passes to each of its generic bases. ``given`` are its own."""
    scopes: dict[Any, Scope] = {cls: dict(zip(getattr(cls, "__parameters__", ()), given, strict=False))}
    for each in cls.__mro__:
        for base in each.__dict__.get("__orig_bases__", ()):
            arguments = [substituted(argument, scopes.get(each, {})) for argument in get_args(base)]
            generic = get_origin(base)
            scopes.setdefault(generic, dict(zip(getattr(generic, "__parameters__", ()), arguments, strict=False)))
    return scopes


def arguments_for(base: Any, cls: Any) -> list[Any]:
    """Return the type arguments that a class passes to ``base``, also through other generic classes."""
    try:
        return [without_aliases(each) for each in scopes_of(cls).get(base, {}).values()]
    except NameError as error:
        raise DeclarationError(
            f"A type argument in the class line of {cls.__qualname__} cannot be resolved: {error}. Define or import "
            "that name above the class."
        ) from error


def scope_of_member(cls: Any, name: str) -> Scope:
    """Return the type arguments that a class passes to the base that defines one of its members."""
    defining = next((base for base in cls.__mro__ if name in vars(base)), cls)
    if defining is cls or not getattr(defining, "__parameters__", ()):
        return {}
    return scopes_of(cls).get(defining, {})


# --------------------------------------------------------------------------------------------------------- annotations


def class_variables(cls: Any) -> dict[str, bool]:
    """Map the names that a class itself annotates to whether each is a ``ClassVar``. No annotation is evaluated."""
    return {name: "ClassVar" in text for name, text in _texts(cls).items()}


def hints_of(
    where: str,
    function: Callable[..., Any],
    namespace: Mapping[str, Any],
    *,
    without: Collection[str] = (),
    scope: Scope = frozendict(),
) -> dict[str, Any]:
    """Return the types in a function's annotations, without aliases. The annotations in ``without`` are not evaluated.

    ``namespace`` has the local names for annotations that are text. Raises ``DeclarationError`` for an unknown name.
    """
    try:
        annotated = SimpleNamespace(
            __annotations__=_annotations(function, without),
            __type_params__=getattr(function, "__type_params__", ()),
            __wrapped__=function,
        )
        hints = get_type_hints(annotated, localns=dict(namespace), include_extras=True)
        return {name: without_aliases(substituted(hint, scope)) for name, hint in hints.items()}
    except (NameError, ImportError, AttributeError) as error:
        raise DeclarationError(f"An annotation of {where} cannot be resolved: {explained(error)}") from error


def explained(error: BaseException) -> str:
    """Add the remedy to an error of reading a type."""
    if isinstance(error, NameError):
        return (
            f"{error}. actorkit needs this type at run time. Import it outside of `if TYPE_CHECKING`, with `lazy` if "
            "the modules import each other. Inside a function, define it before it is named."
        )
    if isinstance(error, RecursionError):
        return (
            "a type alias contains itself. Put a record into the cycle, such as a dataclass with a field of the "
            "alias's type. For any JSON value, declare Any."
        )
    if re.fullmatch(r"Type '('|ForwardRef).*' is not supported", str(error)):
        return f"{error}. A `type` statement may name a later class, so remove the quotes in it."
    if re.fullmatch(r"Type '\w+' is not supported", str(error)):
        return (
            f"{error}. If that is a sentinel, it can only be the default of a parameter. Elsewhere, use None, an enum "
            "member or msgspec.UNSET."
        )
    return str(error)


def _texts(annotated: Any) -> dict[str, str]:
    """Return annotations as text. Python would first try to evaluate them, so it gets no global variables."""
    annotate = getattr(annotated, "__annotate__", None)
    if type(annotate) is not FunctionType:
        return get_annotations(annotated, format=Format.STRING)
    return call_annotate_function(FunctionType(annotate.__code__, {}, closure=annotate.__closure__), Format.STRING)


class _Unread:
    """Stands for a name in an annotation whose value is dropped."""

    def __getattr__(self, name: str) -> _Unread:
        if name.startswith("_"):
            raise AttributeError(name)
        return self

    def _itself(self, *args: object, **kwargs: object) -> _Unread:
        return self

    __call__ = __getitem__ = __or__ = __ror__ = _itself


def _annotations(function: Any, without: Collection[str]) -> dict[str, Any]:
    """Evaluate a function's annotations, apart from some.

    Python compiles all of them into one function, ``__annotate__``. So that function runs with stand-ins for the
    missing and the lazily imported names that only the unwanted annotations have.
    """
    # Most methods have nothing else to leave out, and making the texts takes time.
    if {*without} <= {"self"}:
        with suppress(NameError):
            return {name: each for name, each in get_annotations(function).items() if name not in without}
    annotate = getattr(function, "__annotate__", None)
    hidden: set[str] = set()
    if type(annotate) is FunctionType:
        texts = _texts(function)
        names = {name for each in without for name in _VARIABLE.findall(texts.get(each, ""))}
        hidden = {name for name in names if _is_unavailable(name, annotate)}
        hidden -= {name for each in texts.keys() - {*without} for name in _VARIABLE.findall(texts[each])}
    if hidden:
        assert annotate is not None
        variables = annotate.__globals__ | dict.fromkeys(hidden, _Unread())
        annotations = FunctionType(annotate.__code__, variables, closure=annotate.__closure__)(Format.VALUE)
    else:
        annotations = get_annotations(function)
    return {name: each for name, each in annotations.items() if name not in without}


def _is_unavailable(name: str, function: Any) -> bool:
    if name in function.__globals__:
        return type(function.__globals__[name]) is LazyImportType
    return name not in function.__builtins__
