"""The schema check sees the models inside a field that only Pydantic can serialize."""

import dataclasses
import enum
from collections import OrderedDict, deque

import msgspec
import pytest
from pydantic import BaseModel, Field, create_model
from structlog.testing import capture_logs

from actorkit._base.serialization.schemas import encode_schema, incompatibilities, schema_of

pytestmark = pytest.mark.thorough


def schema(declared):
    return schema_of(msgspec.defstruct("Listed", [("shop", create_model("Shop", offers=(declared, ...)))]))


def model(**fields):
    return create_model("Offer", **{name: (type, ...) for name, type in fields.items()})


def record(**fields):
    return dataclasses.make_dataclass("Offer", fields.items())


@pytest.mark.parametrize("offer", [model, record])
@pytest.mark.parametrize("holder", [lambda each: deque[each], lambda each: OrderedDict[str, deque[each | None]]])
def test_a_renamed_or_retyped_field_is_incompatible(offer, holder):
    stored = encode_schema(schema(holder(offer(cents=int))))
    assert incompatibilities(schema(holder(offer(cents=int))), stored) == []
    for changed, field in ((offer(price=int), "price"), (offer(cents=bool), "cents")):
        assert [each.field for each in incompatibilities(schema(holder(changed)), stored)] == [f"shop.offers.{field}"]


def test_a_renumbered_enum_is_misread():
    stored = encode_schema(schema(deque[enum.Enum("Size", "S L")]))
    [found] = incompatibilities(schema(deque[enum.Enum("Size", "S M L")]), stored)
    assert found.misread


def test_the_schemas_of_0_3_0_and_later_releases_accept_each_other():
    new = schema(deque[model(cents=int)])
    shapes = (msgspec.structs.replace(new[1].fields["offers"][0], parts=()),)
    old = new[0], msgspec.structs.replace(new[1], fields={"offers": shapes})
    assert incompatibilities(new, encode_schema(old)) == []
    assert incompatibilities(old, encode_schema(new)) == []


class Tree(BaseModel):
    children: deque["Tree"]


def test_a_recursive_model_and_one_with_an_excluded_field_have_a_schema():
    hidden = create_model("Hidden", note=(str, Field("", exclude=True)))
    for declared in (Tree, deque[hidden]):
        assert incompatibilities(schema(declared), encode_schema(schema(declared))) == []


def test_a_model_that_cannot_be_described_is_named_in_a_warning():
    hidden = create_model("Secretive", note=(str, Field("", exclude=True)))
    with capture_logs() as logs:
        schema(deque[hidden])
    assert [(each["event"], each["model"]) for each in logs] == [("schema.unchecked", "Secretive")]
