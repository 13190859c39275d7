"""What an operator types is checked for parts that decoding would drop."""

from collections import deque
from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict

import msgspec
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, ConfigDict, Field, RootModel

from actorkit._base.serialization.encoding import Encoding
from actorkit._node.admin.run_signals import encode_signal
from actorkit._node.admin.typed_json import read_typed
from actorkit.errors import ConfigurationError

pytestmark = pytest.mark.thorough


@dataclass(frozen=True)
class TypedRefund:
    percent: int = 100


class AsStruct(msgspec.Struct, frozen=True):
    percent: int = 100


class AsDict(TypedDict, total=False):
    percent: int


class AsModel(BaseModel, frozen=True):
    percent: int = 100


class Pair(NamedTuple):
    first: TypedRefund


def in_struct(cls):
    return msgspec.defstruct("Outer", [("inner", cls)])


def in_model(cls):
    return type("Outer", (BaseModel,), {"__annotations__": {"inner": cls}})


PLACES = {
    "top": (lambda cls: cls, "%s"),
    "struct": (in_struct, '{"inner": %s}'),
    "optional": (lambda cls: in_struct(cls | None), '{"inner": %s}'),
    "list": (lambda cls: list[cls], "[{}, %s]"),
    "tuple": (lambda cls: tuple[int, cls], "[1, %s]"),
    "dict": (lambda cls: dict[str, cls], '{"a": %s}'),
    "numbered": (lambda cls: dict[int, cls], '{"2": {}, "1": %s}'),
}
CASES = [
    *(
        pytest.param(wrap(cls), text, id=f"{cls.__name__}-{name}")
        for cls in (TypedRefund, AsStruct, AsDict, AsModel)
        for name, (wrap, text) in PLACES.items()
    ),
    (frozenset[AsStruct], '[{"percent": 1}, %s]'),
    (Pair, "[%s]"),
    (in_model(TypedRefund), '{"inner": %s}'),
    (in_model(deque[AsModel]), '{"inner": [%s]}'),
    (RootModel[list[AsModel]], "[%s]"),
]


@pytest.mark.parametrize(("cls", "text"), CASES)
def test_a_misspelt_field_is_named_at_any_depth(cls, text):
    assert "10" in repr(read_typed(text % '{"percent": 10}', cls)).replace("100", "")
    with pytest.raises(ValueError, match="no field 'precent'"):
        read_typed(text % '{"precent": 10}', cls)


class Renamed(msgspec.Struct, rename="camel", tag=True):
    refund_percent: int = 100


class Aliased(BaseModel):
    one: int = Field(0, alias="One")
    two: int = Field(0, validation_alias=AliasChoices("Two", AliasPath("all", "two")))


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")


class Short(msgspec.Struct, array_like=True):
    percent: int = 100


@dataclass
class Empty:
    pass


@pytest.mark.parametrize(
    ("cls", "text", "value"),
    [
        (Renamed, '{"type": "Renamed", "refundPercent": 1}', Renamed(1)),
        (Aliased, '{"One": 1, "Two": 2}', Aliased(One=1, Two=2)),
        (Aliased, '{"one": 1, "two": 2}', Aliased(One=1, Two=2)),
        (Open, '{"anything": {"at": "all"}}', Open(anything={"at": "all"})),
        (dict[str, Any], '{"anything": [{"at": "all"}]}', {"anything": [{"at": "all"}]}),
        (Short, "[1]", Short(1)),
    ],
)
def test_every_name_that_a_class_reads_is_accepted(cls, text, value):
    assert read_typed(text, cls) == value


@pytest.mark.parametrize(
    ("cls", "text", "named"),
    [
        (Renamed, '{"refund_percent": 1}', "refund_percent"),
        (Aliased, '{"one": 10, "One": 100}', "no field 'one'"),
        (Aliased, '{"all": {"tow": 2}}', "no field 'all'.*one, two"),
        (Short, "[1, 2]", "at most 1"),
        (Empty, '{"approved": false}', "approved"),
        (TypedRefund, '{"percent": 10, "percent": 100}', "'percent' is given 2 times"),
    ],
)
def test_other_parts_that_would_be_dropped_are_named(cls, text, named):
    with pytest.raises(ValueError, match=named):
        read_typed(text, cls)


def test_a_typed_signal_is_strict_and_a_stored_one_is_not():
    with pytest.raises(ConfigurationError, match="precent"):
        encode_signal("TypedRefund", '{"precent": 10}')
    decode = Encoding(TypedRefund, "").decode
    assert decode(encode_signal("TypedRefund", '{"percent": 10}')) == TypedRefund(10)
    assert decode(msgspec.msgpack.encode({"percent": 10, "retired": 1})) == TypedRefund(10)
