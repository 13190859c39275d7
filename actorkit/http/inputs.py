"""Reads and checks the body and the query parameters of a request. Does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qs

import msgspec

from actorkit.errors import ValueTooLarge
from actorkit.http.schemas import REF, Schema, Schemas, encode
from actorkit.problems import Problem
from actorkit.serialization.encoding import UNDECODABLE
from actorkit.serialization.signatures import Signature

_PARAMETERS_MAX: Final = 200
_ANYTHING: Final[Schema] = {}
_TYPES: Final[dict[Any, tuple[str, ...]]] = {
    dict: ("object",),
    list: ("array",),
    str: ("string",),
    int: ("integer", "number"),
    float: ("number", "integer"),  # 1.0 is an integer, and the decoder refuses 1.5.
    bool: ("boolean",),
    type(None): ("null",),
}


def invalid(detail: str) -> Problem:
    return Problem(400, "invalid-request", detail)


class Parameter(NamedTuple):
    """A query parameter. Only a ``list`` may be repeated."""

    type: Any
    description: str
    default: Any = None
    is_list: bool = False
    is_json: bool = False
    """True if plain text would be ambiguous, as for a mapping or a union."""


def read_query(query: str, parameters: Mapping[str, Parameter]) -> dict[str, Any]:
    """Return the decoded parameters and their defaults. Raises a ``Problem`` for an unknown or repeated one."""
    values = {name: each.default for name, each in parameters.items() if each.default is not None}
    try:
        given = parse_qs(query, keep_blank_values=True, errors="strict", max_num_fields=_PARAMETERS_MAX)
    except ValueError:
        raise invalid(f"The query is not UTF-8, or has more than {_PARAMETERS_MAX} parameters.") from None
    for name, texts in given.items():
        if (parameter := parameters.get(name)) is None:
            raise invalid(f"The query parameter {name!r:.80} is unknown. Known: {', '.join(parameters) or 'none'}.")
        if len(texts) > 1 and not parameter.is_list:
            raise invalid(f"The query parameter {name!r} is repeated. Give it once.")
        try:
            if parameter.is_json:
                values[name] = msgspec.json.decode(texts[0], type=parameter.type)
            else:
                values[name] = msgspec.convert(texts if parameter.is_list else texts[0], parameter.type, strict=False)
        except UNDECODABLE as error:
            raise invalid(f"The query parameter {name!r} is invalid: {error}") from None
    return values


class Body:
    """The JSON body of one route.

    The decoders drop unknown fields of nested records, and read ``"5"`` as a number. So a body is first compared with
    the schema that the OpenAPI document shows. The decoder then checks the values.
    """

    def __init__(self, describe: Callable[[Schemas], Schema], decode: Callable[[str], dict[str, Any]]) -> None:
        self.describe = describe
        self._decode = decode
        schemas = Schemas()
        self._schema = describe(schemas)
        self._named = {REF + name: schema for name, schema in schemas.components.items()}

    def read(self, body: bytes, depth_max: int) -> dict[str, Any]:
        """Return the decoded arguments by name, or raise a ``Problem``. An empty body is an empty object."""
        body = body or b"{}"
        try:
            if fault := self._fault(msgspec.json.decode(body), self._schema, depth_max, {}):
                raise invalid(f"The body is invalid at ${fault}")
            return self._decode(body.decode())
        except ValueTooLarge:
            raise
        except (*UNDECODABLE, TypeError) as error:
            raise invalid(f"The body is invalid: {error}") from None

    def _fault(self, value: Any, schema: Schema, depth: int, tried: dict[tuple[int, int], str]) -> str:
        """Return the path and the description of the first misfit, or an empty string.

        ``tried`` remembers the results for unions, because nested ones would otherwise take exponential time.
        """
        while "$ref" in schema:
            schema = self._named[schema["$ref"]]
        if members := schema.get("anyOf") or schema.get("oneOf"):
            if (key := (id(value), id(schema))) not in tried:
                faults = [self._fault(value, member, depth, tried) for member in members]
                # The member that fits furthest is probably the intended one.
                tried[key] = max(faults, key=_closeness) if all(faults) else ""
            return tried[key]
        kind = value.__class__
        expected = schema.get("type")
        if isinstance(expected, str) and expected not in _TYPES[kind]:
            return f": expected {expected}, got {_TYPES[kind][0]}."
        allowed = [schema["const"]] if "const" in schema else schema.get("enum")
        if allowed is not None and value not in allowed:
            return f": expected one of {allowed}."
        if kind is str and schema.get("format") == "decimal" and "n" in value.lower():  # NaN or Infinity
            return ": expected a finite number."
        if kind is not dict and kind is not list:
            return ""
        if not depth:
            return ": it is nested too deeply."
        for name, part in value.items() if kind is dict else enumerate(value):
            inner = _schema_of_part(schema, name)
            if inner is False:
                return f".{name!s:.80}: there is no such field."
            if fault := self._fault(part, _ANYTHING if inner is True else inner, depth - 1, tried):
                return f".{name!s:.80}{fault}"
        for name in schema.get("required", ()):
            if name not in value:
                return f".{name}: it is missing."
        return ""


class Arguments(Body):
    """A body with a member for each parameter of a function. They are decoded in the order of the parameters."""

    def __init__(self, signature: Signature, where: str) -> None:
        self._signature = signature
        self._where = where
        self._names = [field.name for field in signature.parameters]
        super().__init__(self._describe, lambda text: dict(zip(self._names, signature.from_json(text), strict=True)))

    def read(self, body: bytes, depth_max: int) -> dict[str, Any]:
        values = self._signature.plain_from_json(body)
        if values is None or Decimal in map(type, values):
            return super().read(body, depth_max)
        return dict(zip(self._names, values, strict=True))

    def _describe(self, schemas: Schemas) -> Schema:
        properties: Schema = {}
        for field in self._signature.parameters:
            properties[field.name] = schemas.of(field.type, self._where, is_input=True)
            if callable(field.default_factory):
                properties[field.name]["default"] = msgspec.json.decode(encode(field.default_factory()))
        required = [field.name for field in self._signature.parameters if field.required]
        return {"type": "object", "properties": properties, "required": required, "additionalProperties": False}


def _schema_of_part(schema: Schema, name: str | int) -> Any:
    """Return the schema of an item or a member: ``True`` if it can be anything, and ``False`` if it is unknown."""
    if isinstance(name, int):
        first = schema.get("prefixItems", ())
        return first[name] if name < len(first) else schema.get("items", not first)
    if name in schema.get("properties", ()):
        return schema["properties"][name]
    # Pydantic describes a dict whose keys have a pattern in this way, and checks the keys itself.
    for each in schema.get("patternProperties", _ANYTHING).values():
        return each
    return schema.get("additionalProperties", True)


def _closeness(fault: str) -> tuple[bool, int]:
    path, _, description = fault.partition(": ")
    return not description.startswith("expected one of"), path.count(".")
