"""What actorkit reads of a lazy import without carrying it out."""

import sys

import pytest

from actorkit._base.serialization.annotations import class_variables, hints_of
from actorkit._util.introspection import signature_of
from actorkit.persistence.user_code.sources import lazy_target

pytestmark = pytest.mark.thorough

PROGRAM = """
lazy import a_missing_club.privacy
lazy from a_missing_shop.orders import Order as Renamed

def price(order: Renamed | None, cents: int) -> None: ...

class Cart:
    last: Renamed
"""


@pytest.fixture
def variables():
    variables = {"__name__": "program"}
    exec(PROGRAM, variables)
    return variables


def test_a_lazy_import_shows_its_target(variables):
    assert lazy_target(variables["a_missing_club"]) == "a_missing_club.privacy"
    assert lazy_target(variables["Renamed"]) == "a_missing_shop.orders.Order"
    assert {"a_missing_club.privacy", "a_missing_shop.orders"} <= sys.lazy_modules


def test_an_unneeded_annotation_imports_nothing(variables, monkeypatch):
    searched = []

    class Finder:
        @staticmethod
        def find_spec(name, path, target=None):
            searched.append(name)

    monkeypatch.setattr(sys, "meta_path", [Finder, *sys.meta_path])
    assert list(signature_of(variables["price"]).parameters) == ["order", "cents"]
    assert hints_of("price", variables["price"], {}, without=["order"]) == {"cents": int, "return": type(None)}
    assert class_variables(variables["Cart"]) == {"last": False}
    assert "a_missing_shop" not in searched
