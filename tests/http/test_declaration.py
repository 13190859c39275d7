"""What an API refuses to expose, and its OpenAPI document."""

import asyncio
import subprocess
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass, make_dataclass
from typing import Generic, TypeVar

import msgspec
import pytest
from pydantic import BaseModel, Field, computed_field, create_model

from actorkit import ActorSystem, Client, PersistentActor, Request, Run, Sealed, by, published, query, workflow
from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.http import Allow, Api, ApiSettings
from tests.http.servers import client_of, ids, uvicorn_of, with_aiohttp
from tests.http.shop import Approval, Cart, Faulty, Items, Put, call_bank, checkout, shop_api
from tests.support.tuning import tuned

T = TypeVar("T")


def api_of(**listed):
    return Api(ActorSystem("memory://"), authorize=lambda call: Allow("ann"), **listed)


def entity_with(argument, reply):
    class Probe(PersistentActor[Items, Put]):
        @query
        def probe(self, value: argument) -> reply:
            raise AssertionError

    return {Probe: [Probe.probe]}


def schema_of(part):
    return part["content"]["application/json"]["schema"]


def resolved(document, schema):
    return document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]


@pytest.mark.slow
def test_importing_actorkit_does_not_import_the_api():
    code = "import sys, actorkit; sys.exit('actorkit.http' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_mistakes_in_the_list_are_refused():
    for entities in ({Cart: [Faulty.read]}, {Cart: ["put"]}, {Cart: [Cart.emit]}, {Faulty: [Cart.rows]}, {Put: []}):
        with pytest.raises(DeclarationError):
            api_of(entities=entities)
    for workflows in ([call_bank], [call_bank.job], {checkout: [Approval("ann")]}):
        with pytest.raises(DeclarationError):
            api_of(workflows=workflows)
    with pytest.raises(DeclarationError, match="same path"):
        api_of(workflows={checkout: [make_dataclass("Status", [])]})


def test_mistakes_in_the_options_are_refused():
    with pytest.raises(ConfigurationError, match="authorize"):
        Api(ActorSystem("memory://"), authorize=None)
    with pytest.raises(ConfigurationError, match="statuses"):
        api_of(statuses={"sold-out": 200})
    with pytest.raises(ConfigurationError, match="streams_max"):
        ApiSettings(streams_max=0)
    with pytest.raises(ConfigurationError, match=r"Cart\.rows"):
        shop_api(Client("sqlite:///unused.db"))
    with pytest.raises(DeclarationError, match="presences"):
        api_of(presences=[Cart.rows])


class Person(BaseModel):
    name: Sealed[str] | None


@dataclass
class Reveal(Request[list[Person]]):
    pass


class Register(PersistentActor[Items, Put]):
    @published
    def people(self) -> Person:
        return Person(name=None)


@workflow
async def look_up(run: Run) -> Sealed[str]:
    raise AssertionError


def test_sealed_values_cannot_be_exposed():
    lists = [
        {"entities": entity_with(int, dict[str, Sealed[str]])},
        {"entities": entity_with(Person, int)},
        {"entities": {Register: [Register.people]}},
        {"workflows": [look_up]},
        {"workflows": {checkout: [Reveal]}},
    ]
    for listed in lists:
        with pytest.raises(DeclarationError, match="sealed"):
            api_of(**listed)


def test_the_document_has_names_defaults_and_docstrings():
    document = shop_api(ActorSystem("memory://"), title="Shop").openapi()
    assert document["info"]["title"] == "Shop"
    put = document["paths"]["/cart/{id}/put"]["post"]
    assert put["operationId"] == "cart_put"
    assert put["summary"] == "Put an item into the cart."
    assert put["description"].endswith("\n\nReturns the number of all items.")
    assert schema_of(put["requestBody"]) == {
        "type": "object",
        "properties": {
            "item": {"type": "string"},
            "count": {"type": "integer", "minimum": 1, "maximum": 1000, "default": 1},
        },
        "required": ["item"],
        "additionalProperties": False,
    }
    schemas = document["components"]["schemas"]
    names = "Address Approval Discount Door Line Locker Notes Problem Quote Row RunStatus Size Wrapping"
    assert sorted(schemas) == names.split()
    assert schemas["Line"]["description"] == "One line of an order."
    assert schemas["Line"]["properties"]["count"]["default"] == 1
    assert schemas["Address"]["description"] == "Where a parcel goes."
    assert schemas["Address"]["properties"]["zipCode"]["description"] == "The postal code."
    assert schemas["Row"]["description"] == "A cart in a list."
    assert "/cart/{id}/clear" not in document["paths"]


def test_operation_ids_are_unique():
    class CartPut(PersistentActor[Items, Put]):
        @query
        def one(self) -> int:
            return 1

    paths = api_of(entities={Cart: [Cart.put_one], CartPut: [CartPut.one]}).openapi()["paths"]
    assert [each["post"]["operationId"] for each in paths.values()] == ["cart.put_one", "cart_put.one"]


def test_classes_with_one_name_keep_their_own_schemas():
    inner = [make_dataclass("Item", [("a", int)]), msgspec.defstruct("Item", [("b", int)]), create_model("Item", c=int)]
    boxes = [make_dataclass("Box", [("item", each)]) for each in inner]
    boxes.append(create_model("Box", item=create_model("Item", d=int)))
    document = api_of(entities=entity_with(boxes[0], tuple[*boxes[1:]])).openapi()
    operation = document["paths"]["/probe/{id}/probe"]["post"]
    refs = [
        schema_of(operation["requestBody"])["properties"]["value"],
        *schema_of(operation["responses"]["200"])["prefixItems"],
    ]
    items = [resolved(document, resolved(document, each)["properties"]["item"]) for each in refs]
    assert [each["required"] for each in items] == [["a"], ["b"], ["c"], ["d"]]


class Price(BaseModel):
    cents: int = Field(validation_alias="amount", serialization_alias="inCents")
    code: int | str = 5

    @computed_field
    def is_free(self) -> bool:
        return not self.cents


@dataclass
class Tagged(Generic[T]):
    value: T


def test_a_model_has_one_schema_for_input_and_one_for_output():
    schemas = api_of(entities=entity_with(Tagged[Price], Tagged[Price])).openapi()["components"]["schemas"]
    assert schemas["Price"]["required"] == ["inCents", "is_free"]
    assert schemas["PriceInput"]["required"] == ["amount"]
    assert schemas["Tagged_Price"]["properties"]["value"]["$ref"].endswith("/Price")
    assert schemas["Tagged_PriceInput"]["properties"]["value"]["$ref"].endswith("/PriceInput")


class PriceList(PersistentActor[Items, Put]):
    put = Cart.put

    @published(indexes=[by("cents", "code")])
    def prices(self) -> Price:
        return Price(amount=sum(self.state.counts.values()))


async def test_a_view_of_models_is_filtered_by_its_json_names(system):
    await system.get(PriceList, "p").put("fig", count=3)
    api = shop_api(system, entities={PriceList: [PriceList.prices]})
    async with with_aiohttp(api) as base, client_of(base) as http:
        page = (await http.get("/price_list/prices?inCents=3&code=5")).json()
        assert page["entries"][0]["value"] == {"inCents": 3, "code": 5, "is_free": False}
        assert ids((await http.get('/price_list/prices?code="5"')).json()) == []
        assert ids((await http.get('/price_list/prices?code.in=["5",5]')).json()) == ["p"]


@asynccontextmanager
async def unmounted(api):
    """Starlette's ``Mount`` matches no path with a line feed, and answers it with a 404 of its own."""
    async with uvicorn_of(api, lifespan="off") as base:
        yield base + "/"


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize("server", [with_aiohttp, pytest.param(unmounted, marks=pytest.mark.long)])
async def test_schemathesis_finds_no_server_error_and_no_answer_outside_the_schema(serve, tmp_path):
    cart = [Cart.put, Cart.put_one, Cart.read, Cart.quote, Cart.echo, Cart.rows]
    http = await serve(
        entities={Cart: cart}, workflows={checkout: [Approval]}, settings=tuned(ApiSettings, wait_max_s=0.01)
    )
    await http.post("/cart/1/put", json={"item": "fig"})
    checks = (
        "not_a_server_error,status_code_conformance,content_type_conformance,response_headers_conformance,"
        "response_schema_conformance,unsupported_method"
    )
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", "from schemathesis.cli import schemathesis; schemathesis()"),
        *("run", f"{http.base_url}openapi.json", "--seed=1", "--max-examples=20", "--phases=coverage,fuzzing"),
        *(f"--checks={checks}", "--header=X-User: ann", "--header=X-Consistency-Token: "),
        *("--suppress-health-check=all", "--request-timeout=100"),
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0, output.decode()
    assert " passed" in output.decode()
