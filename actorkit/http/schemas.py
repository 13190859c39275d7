"""JSON Schemas for declared types, whether they come from msgspec, dataclasses or Pydantic. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import count
from types import GenericAlias
from typing import Any, Final, TypeAlias, cast, get_origin

import msgspec

from actorkit.errors import DeclarationError
from actorkit.serialization.model_types import Choice, storable
from actorkit.serialization.models import parts_of_type, type_info
from actorkit.serialization.sealed import Sealed, with_sealed_hidden

Schema: TypeAlias = dict[str, Any]

REF: Final = "#/components/schemas/"
_UNNAMED: Final = "#/unnamed/"
"""The start of a reference to a definition that has no name among the components yet."""


def _model_json(model: Any) -> msgspec.Raw:
    return msgspec.Raw(model.model_dump_json(by_alias=True))


_encode: Final = msgspec.json.Encoder(enc_hook=_model_json).encode


def encode(value: Any) -> bytes:
    """Return a value as the JSON that its schema describes."""
    return without_sealed(_encode(value))


def without_sealed(body: bytes) -> bytes:
    """Hide the sealed values that no declared type has announced, such as those in the details of a rejection."""
    return _encode(with_sealed_hidden(msgspec.json.decode(body))) if b'"__sealed__"' in body else body


class Schemas:
    """Builds schemas, and collects the named ones to which they refer in ``components``."""

    def __init__(self) -> None:
        self.components: dict[str, Schema] = {}

    def of(self, declared: Any, where: str, *, is_input: bool) -> Schema:
        """Return a type's schema. ``where``, such as ``Cart.put``, is for errors and for classes that share a name."""
        declared = storable(declared)
        for part in parts_of_type(type_info(declared)):
            cls = getattr(part, "cls", None)
            if (get_origin(cls) or cls) is Sealed:
                raise DeclarationError(
                    f"{where} cannot be in an Api, because it has a sealed value, which a client can neither make nor "
                    "open. List a method without one, or write a route that uses the Vault."
                )
        try:
            hook = partial(self._of_model, where, is_input)
            roots, named = msgspec.json.schema_components(
                [declared], schema_hook=hook, ref_template=_UNNAMED + "{name}"
            )
        except (TypeError, RuntimeError) as error:
            raise DeclarationError(f"{where} cannot be in an Api, because it has no JSON form: {error}") from error
        return self._adopt(roots[0], named, where, is_input)

    def _of_model(self, where: str, is_input: bool, cls: Any) -> Schema:
        import pydantic

        # Only a nested model gets a named definition.
        nested: Any = GenericAlias(list, cls.declared if issubclass(cls, Choice) else cls)
        mode: Any = "validation" if is_input else "serialization"
        schema = pydantic.TypeAdapter[Any](nested).json_schema(mode=mode, ref_template=_UNNAMED + "{model}")
        return self._adopt(schema["items"], schema.get("$defs", {}), where, is_input)

    def _adopt(self, root: Schema, named: dict[str, Schema], where: str, is_input: bool) -> Schema:
        """Add definitions to the components, each under the first name that is free or has the same definition."""
        candidates = {name: _names(name, where, is_input) for name in named}
        chosen = {name: next(candidates[name]) for name in named}
        while True:
            merged = dict(self.components)
            for name, schema in named.items():
                closed = {"additionalProperties": False} if "properties" in schema else {}
                definition = closed | _renamed(schema, chosen)
                if merged.setdefault(chosen[name], definition) != definition:
                    chosen[name] = next(candidates[name])
                    break
            else:
                self.components.update(merged)
                return dict(_renamed(root, chosen))


def _names(name: str, where: str, is_input: bool) -> Iterator[str]:
    name = name.rstrip("_") or "Record"
    yield name
    if is_input:
        name += "Input"
        yield name
    name = "".join(each for each in where.partition(".")[0] if each.isascii() and each.isalnum()) + "." + name
    yield name
    yield from (f"{name}{number}" for number in count(2))


def _renamed(part: Any, names: dict[str, str]) -> Any:
    if isinstance(part, dict):
        return {key: _renamed(each, names) for key, each in cast("Schema", part).items()}
    if isinstance(part, list):
        return [_renamed(each, names) for each in cast("list[object]", part)]
    if isinstance(part, str) and part.startswith(_UNNAMED):
        return REF + names[part.removeprefix(_UNNAMED)]
    return part
