"""The stored form of results, which must mean the same to the model and to the program as the originals."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final, cast

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import BinaryContent, FileUrl, ToolReturn, UploadedFile, UserError
from pydantic_ai.durable_exec import DurabilityCodec

__all__ = ["Codec", "as_sent", "unstorable"]

_FILES: Final = (BinaryContent, FileUrl, UploadedFile)
_AS_SENT: Final = TypeAdapter[Any](Any, config=ConfigDict(ser_json_bytes="base64"))


class Codec(DurabilityCodec):
    """JSON with the names of fields. They are read by name too, or else a field with an alias would get its default."""

    def dump(self, tp: Any, value: Any) -> Any:
        return _adapter(tp).dump_python(value, mode="json")

    def load(self, tp: Any, payload: Any) -> Any:
        return _adapter(tp).validate_python(payload, by_alias=True, by_name=True)


@lru_cache(maxsize=1024)
def _adapter(tp: Any) -> TypeAdapter[Any]:
    return TypeAdapter(tp)


def unstorable(error: Exception) -> UserError:
    """Returns the error for a result that has no JSON form."""
    return UserError(f"The result cannot be stored as JSON: {error}. Return a value that Pydantic can serialize.")


def as_sent(result: Any) -> Any:
    """Returns a tool's result as the model gets it: JSON with aliases and with bytes in Base64, and files."""
    if isinstance(result, ToolReturn):
        returned = cast("ToolReturn[Any]", result)
        return replace(returned, return_value=as_sent(returned.return_value))
    try:
        return _as_sent(result)
    except (ValueError, TypeError, RecursionError) as error:
        raise unstorable(error) from error


def _as_sent(value: Any) -> Any:
    if isinstance(value, (str, *_FILES)):
        return value
    if not _has_file(value):
        return json.loads(_AS_SENT.dump_json(value, by_alias=True))
    if isinstance(value, Mapping):
        return {key: _as_sent(each) for key, each in cast("Mapping[Any, Any]", value).items()}
    return [_as_sent(each) for each in value]


def _has_file(value: Any) -> bool:
    if isinstance(value, Mapping):
        return any(map(_has_file, cast("Mapping[Any, Any]", value).values()))
    if isinstance(value, list | tuple):
        return any(map(_has_file, cast("list[Any]", value)))
    return isinstance(value, _FILES)
