"""The description of a type for JSON, as a request or a row of the inbox has it."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, Final, Literal

import msgspec
from pydantic import AfterValidator, BeforeValidator, Field, WrapValidator

from actorkit.serialization.adapters.description import Description, annotated, built, in_field, not_required
from actorkit.serialization.adapters.objects import ForObjects
from actorkit.serialization.metadata import Node, is_record, reachable_from, reads_raw_input
from actorkit.serialization.model_types import is_model

_literal: Final[Any] = Literal
_BINARY: Final = (bytes, bytearray, memoryview)


class ForJson(Description):
    """Reads the JSON that msgspec writes: base64 for bytes, and the tags, names and layouts of structs."""

    unknown_fields = "ignore"

    def __init__(self, objects: ForObjects) -> None:
        super().__init__(objects.checked)
        self._objects = objects

    @cached_property
    def _after_function(self) -> ForJson:
        return _AfterFunction(self._objects)

    def inside(self, node: Node) -> Description:
        if reads_raw_input(node):
            return self._after_function
        return self

    def scalar(self, node: Node, is_encoded: bool) -> Any:
        declared = super().scalar(node, is_encoded)
        if node.origin in _BINARY and not is_encoded:
            return annotated[declared, BeforeValidator(partial(_from_base64, node.origin))]
        return declared

    def tag(self, record: Node, has_rivals: bool) -> dict[str, Any]:
        config = getattr(record.origin, "__struct_config__", None)
        if config is None or config.tag is None:
            return {}
        if has_rivals:
            return {config.tag_field: _literal[config.tag]}
        return {config.tag_field: not_required[_literal[config.tag]]}

    def around_fields(self, record: Node) -> list[Any]:
        build = AfterValidator(lambda values: built(record, values))
        config = getattr(record.origin, "__struct_config__", None)
        if not issubclass(record.origin, tuple) and not getattr(config, "array_like", False):
            return [build]
        names = [*self.tag(record, False), *_json_names(record).values()]
        return [BeforeValidator(lambda given: _by_name(names, given)), build]

    def around_field(self, record: Node, name: str) -> Any:
        spelled = _json_names(record)[name]
        if spelled == name:
            return None
        return Field(validation_alias=spelled)

    def own_validator(self, record: Node) -> Any:
        validators: list[Any] = []
        ours = [name for name, field in record.fields.items() if any(map(_has_our_json, reachable_from(field)))]
        if ours and not is_model(record.origin):
            validators.append(BeforeValidator(lambda given: self._read_fields(record, ours, given)))
        if any(field in self.checked for field in record.fields.values()):
            validators.append(AfterValidator(self._objects.check_inside(record)))
        if not validators:
            return record.declared
        return annotated[record.declared, *validators]

    def _read_fields(self, record: Node, names: list[str], given: Any) -> Any:
        """Read those fields of a Pydantic dataclass whose JSON is not Pydantic's."""
        if given.__class__ is not dict:
            return given
        read = dict(given)
        for name in read.keys() & names:
            read[name] = in_field(name, self._after_function.adapter(record.fields[name]).validate_python, read[name])
        return read


class _AfterFunction(ForJson):
    """The description inside a validator that gets the input first, and may return a finished record."""

    def inside(self, node: Node) -> Description:
        return self

    def around_fields(self, record: Node) -> list[Any]:
        def validate(value: Any, handler: Callable[[Any], Any]) -> Any:
            if value.__class__ is record.origin:
                return self._objects.adapter(record).validate_python(value)
            return handler(value)

        return [*super().around_fields(record), WrapValidator(validate)]


def _json_names(record: Node) -> dict[str, str]:
    spelled = getattr(record.origin, "__struct_encode_fields__", record.fields)
    return dict(zip(record.fields, spelled, strict=True))


def _has_our_json(node: Node) -> bool:
    return node.origin in _BINARY or (is_record(node.origin) and issubclass(node.origin, msgspec.Struct))


def _from_base64(cls: Any, given: Any) -> Any:
    if isinstance(given, str):
        return msgspec.convert(given, cls)
    return given


def _by_name(names: list[str], given: Any) -> Any:
    """Name the values of a record whose JSON is an array."""
    if given.__class__ not in (list, tuple):
        return given
    if len(given) > len(names):
        raise ValueError(f"it takes at most {len(names)} values")
    return dict(zip(names, given, strict=False))
