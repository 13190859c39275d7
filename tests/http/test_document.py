"""The OpenAPI document is valid, allows what the API accepts and sends, and yields a Python client that works."""

import asyncio
import json
import subprocess
import sys
from base64 import b64encode
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import jsonschema_rs
import msgspec
import pytest
from pydantic import Base64Bytes, Base64Str, BaseModel, ConfigDict, Field
from structlog.testing import capture_logs

from actorkit import ActorSystem, PersistentActor, Rejected, query
from actorkit.errors import ConfigurationError
from actorkit.http import Allow, Api
from actorkit.http.portable import portable
from actorkit.http.schemas import Schemas
from tests.http.servers import client_of, problem, with_aiohttp
from tests.http.shop import Items, Put
from tests.support.programs import directory_of

T = TypeVar("T")
Icon = Annotated[bytes, Field(min_length=4, max_length=6)]
ICON = b64encode(bytes(6)).decode()
GENERATOR = directory_of("openapi-python-client")


class Pair(NamedTuple):
    icon: Icon
    name: str = "x"


class Packed(msgspec.Struct, array_like=True, tag=True):
    icon: Icon


class Box(BaseModel, Generic[T]):
    item: T


class Texts(BaseModel):
    plain: Icon
    encoded: Annotated[Base64Bytes, Field(max_length=6)]
    text: Annotated[Base64Str, Field(max_length=3)]


class Hex(BaseModel):
    model_config = ConfigDict(val_json_bytes="hex", ser_json_bytes="hex")
    icon: Icon


class Url(BaseModel):
    model_config = ConfigDict(val_json_bytes="base64", ser_json_bytes="base64")
    icon: Icon


class Defaults(BaseModel):
    extras: dict[str, Any] | None = {}
    box: Box[int] | None = Box[int](item=1)


class Shapes(msgspec.Struct):
    """A field for each form that the document once got wrong."""

    icon: Icon
    optional: Annotated[bytes | None, Field(max_length=6)]
    icons: dict[str, Icon]
    point: tuple[Icon, int]
    nested: list[tuple[int, tuple[str, float]]]
    empty: tuple[()]
    anything: list[Any]
    pair: Pair
    packed: Packed
    mixed: Literal["a", 1, None]
    texts: Texts
    hex: Hex
    url: Url
    defaults: Defaults


SHAPES = {
    "icon": ICON,
    "optional": ICON,
    "icons": {"a": ICON},
    "point": [ICON, 1],
    "nested": [[1, ["a", 1.5]]],
    "empty": [],
    "anything": [1, "a"],
    "pair": [ICON, "y"],
    "packed": ["Packed", ICON],
    "mixed": 1,
    "texts": {"plain": "éé", "encoded": ICON, "text": "YWJj"},
    "hex": {"icon": "00" * 6},
    "url": {"icon": ICON},
    "defaults": {"extras": {}, "box": {"item": 2}},
}
RESERVED = {"type": 1, "title": 2, "status": "a", "detail": 4, "instance": 5, "retryable": 6, "details": 7}
LOGIN = {"type": "oauth2", "flows": {"password": {"tokenUrl": "https://shop.example/token"}}}


class Mirror(PersistentActor[Items, Put]):
    @query
    def echo(self, shapes: Shapes, size: tuple[int, int] = (1, 2)) -> Shapes:
        return shapes

    @query
    def reject(self, details: dict[str, Any]) -> None:
        raise Rejected("No.", **details)

    @query
    def reject_with_votes(self) -> None:
        raise Rejected("No.", votes={True: 3})


def mirror_api(system, **options):
    listed = [Mirror.echo, Mirror.reject, Mirror.reject_with_votes]
    return Api(system, entities={Mirror: listed}, authorize=lambda call: Allow("ann"), **options)


def validator(document, name):
    schema = {"$ref": f"#/components/schemas/{name}", "components": document["components"]}
    return jsonschema_rs.Draft202012Validator(schema)


async def test_the_document_allows_the_request_and_the_answer(system):
    api = mirror_api(system)
    async with with_aiohttp(api) as base, client_of(base) as http:
        response = await http.post("/mirror/1/echo", json={"shapes": SHAPES})
    assert response.json() == SHAPES
    validator(api.openapi(), "ShapesInput").validate(SHAPES)
    validator(api.openapi(), "Shapes").validate(SHAPES)
    assert '"binary"' not in json.dumps(api.openapi())


async def test_the_document_and_the_api_refuse_the_same_sizes(system):
    long = b64encode(bytes(7)).decode()
    faults = [("icon", long), ("icon", "AAAA"), ("optional", long), ("icons", {"a": long}), ("empty", [1])]
    faults += [("point", [long, 1]), ("point", [ICON, 1, 1]), ("pair", [long]), ("mixed", 2)]
    faults += [("packed", ["Packed", long]), ("packed", ["Packed", ICON, 1])]
    api = mirror_api(system)
    described = validator(api.openapi(), "ShapesInput")
    async with with_aiohttp(api) as base, client_of(base) as http:
        for name, value in faults:
            shapes = SHAPES | {name: value}
            assert not described.is_valid(shapes), (name, value)
            assert (await http.post("/mirror/1/echo", json={"shapes": shapes})).status_code == 400, (name, value)


def test_encoded_bytes_outside_a_model_have_no_length_in_characters():
    declared = Annotated[Base64Bytes, Field(max_length=6)]
    assert portable(Schemas().of(declared, "Mirror.echo", is_input=True)) == {"type": "string", "format": "base64"}


def test_a_model_may_read_and_write_bytes_in_different_encodings():
    class Upload(BaseModel):
        model_config = ConfigDict(ser_json_bytes="base64")
        data: bytes

    schemas = Schemas()
    schemas.of(Upload, "Mirror.echo", is_input=False)
    schemas.of(Upload, "Mirror.echo", is_input=True)
    assert portable(schemas.components["Upload"])["properties"]["data"]["format"] == "base64url"
    assert "format" not in portable(schemas.components["UploadInput"])["properties"]["data"]


async def test_details_with_reserved_names_are_nested_and_described(system):
    api = mirror_api(system)
    described = validator(api.openapi(), "Problem")
    async with with_aiohttp(api) as base, client_of(base) as http:
        for details in (RESERVED, {"instance": 5}, {"status": "a"}):
            response = await http.post("/mirror/1/reject", json={"details": details | {"left": 2}})
            assert problem(response) == (409, "rejected")
            assert "instance" not in response.json()
            assert response.json()["details"] == details
            assert response.json()["left"] == 2
            described.validate(response.json())


async def test_details_that_json_has_no_form_for_are_logged(system):
    async with with_aiohttp(mirror_api(system)) as base, client_of(base) as http:
        with capture_logs() as logs:
            response = await http.post("/mirror/1/reject_with_votes", json={})
    assert problem(response) == (409, "rejected")
    assert [log["route"] for log in logs if log["event"] == "http.details_dropped"] == ["Mirror.reject_with_votes"]


def schemes_of(**security):
    api = Api(ActorSystem("memory://"), authorize=lambda call: Allow(), security=security)
    return api.openapi()["components"]["securitySchemes"]


def test_a_security_scheme_is_completed_and_loses_the_fields_that_openapi_forbids():
    basic = {"type": "http", "scheme": "basic", "x-realm": "shop"}
    bearer = {"type": "http", "scheme": "Bearer", "bearerFormat": "JWT"}
    with capture_logs() as logs:
        schemes = schemes_of(login=LOGIN, basic=basic | {"bearerFormat": "JWT", "description": None}, bearer=bearer)
    assert schemes["login"]["flows"] == {"password": {"tokenUrl": "https://shop.example/token", "scopes": {}}}
    assert "scopes" not in LOGIN["flows"]["password"]
    assert schemes["basic"] == basic
    assert schemes["bearer"] == bearer
    assert [log["field"] for log in logs if log["event"] == "http.security_field_ignored"] == ["bearerFormat"]


@pytest.mark.parametrize(
    ("scheme", "fault"),
    [
        ({"type": "apiKey", "in": "body", "name": "key"}, "'header', 'query' or 'cookie'"),
        ({"type": "http", "scheme": 1}, "Give a string"),
        ({"type": "oauth2", "flows": ["password"]}, "names of OAuth flows"),
        ({"type": "oauth2", "flows": {"client_credentials": {"tokenUrl": "/t"}}}, "clientCredentials"),
        ({"type": "oauth2", "flows": {"authorizationCode": {"tokenUrl": "/t"}}}, "lacks 'authorizationUrl'"),
        ({"type": "oauth2", "flows": {"password": {"tokenUrl": "/t", "scopes": ["read"]}}}, "from each scope"),
    ],
)
def test_a_malformed_security_scheme_is_refused(scheme, fault):
    with pytest.raises(ConfigurationError, match=rf"security\['login'\].*{fault}"):
        schemes_of(login=scheme)


VISIT = """
import json, sys
from openapi_python_client.cli import app
from schemathesis.specs.openapi.definitions import OPENAPI_31_VALIDATOR

with open("openapi.json") as file:
    OPENAPI_31_VALIDATOR.validate(json.load(file))
options = ["--path=openapi.json", "--config=config.json", "--meta=none", "--output-path=mirror", "--fail-on-warning"]
assert not app(["generate", *options], standalone_mode=False)

from mirror import Client
from mirror.api.mirror import mirror_echo, mirror_reject
from mirror.models import MirrorEchoBody, MirrorRejectBody

client = Client(sys.argv[1], httpx_args={"trust_env": False})
shapes = json.loads(sys.argv[2])
answer = mirror_echo.sync("1", client=client, body=MirrorEchoBody.from_dict({"shapes": shapes, "size": [3, 4]}))
assert answer.to_dict() == shapes, answer
problem = mirror_reject.sync("1", client=client, body=MirrorRejectBody.from_dict({"details": {"instance": 5}}))
assert problem.details == {"instance": 5}, problem
"""


@pytest.mark.slow
@pytest.mark.skipif(not GENERATOR.exists(), reason="the generator is missing; run `python -m tests.support.programs`")
async def test_the_document_is_valid_and_a_generated_client_sends_every_shape(system, tmp_path, monkeypatch):
    api = mirror_api(system, security={"login": LOGIN})
    (tmp_path / "openapi.json").write_text(json.dumps(api.openapi()))
    (tmp_path / "config.json").write_text(json.dumps({"post_hooks": []}))
    monkeypatch.setenv("PYTHONPATH", str(GENERATOR))
    async with with_aiohttp(api) as base:
        command = [sys.executable, "-c", VISIT, base, json.dumps(SHAPES)]
        done = await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
