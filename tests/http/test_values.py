"""Values that JSON, a schema or a retry could silently change, and bodies that would be costly to decode."""

import enum
import json
import math
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import date, datetime
from typing import Annotated, Literal
from uuid import UUID, uuid4

import httpx
import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, PlainSerializer, computed_field, field_serializer, model_serializer
from structlog.testing import capture_logs

from actorkit import ActorSystem, PersistentActor, Rejected, by, by_each, by_range, command, published, query
from actorkit._base.serialization.public_json import encode
from actorkit.errors import DeclarationError
from actorkit.http import Allow, Api
from tests.http.servers import ids, problem
from tests.http.shop import Cart, Items, Put

pytestmark = pytest.mark.thorough


class Rights(enum.Flag):
    READ = 1
    WRITE = 2


class Grant(BaseModel):
    rights: Rights


class Ratio(BaseModel):
    of: float

    @computed_field
    def squared(self) -> float:
        return self.of * self.of


class Stamp(msgspec.Struct, rename="camel"):
    made_on: date = msgspec.field(default_factory=date.today)


@dataclass
class Ticket:
    id: UUID = field(default_factory=uuid4)
    stamp: Stamp = field(default_factory=Stamp)
    tags: list[str] = field(default_factory=list)


class Note(BaseModel):
    at: datetime = Field(default_factory=datetime.now, alias="writtenAt")
    lines: list[str] = Field(default_factory=list)


class Left(BaseModel):
    next: "Left | Right | None" = None


class Right(BaseModel):
    next: "Left | Right | None" = None
    right: int = 0


class Not(BaseModel):
    op: Literal["not"]
    of: "Annotated[Not | Negate, Field(discriminator='op')] | None" = None


class Negate(Not):
    op: Literal["negate"]


class Staff(BaseModel):
    team: str
    salary: int
    phones: list[Annotated[str, PlainSerializer(lambda phone: "***")]]

    @field_serializer("salary")
    def rounded(self, salary: int) -> int:
        return round(salary, -3)


class Blurred(BaseModel):
    team: str

    @model_serializer
    def blurred(self) -> str:
        return "someone"


def check_dose(mg):
    if mg < 0:
        raise ValueError("A dose cannot be negative.")
    if not mg:
        raise TypeError("an internal detail")
    return mg


class Dose(BaseModel):
    mg: Annotated[int, pydantic.AfterValidator(check_dose)]


@dataclass
class Refill:
    mg: int

    def __post_init__(self):
        check_dose(self.mg)


class Lab(PersistentActor[Items, Put]):
    put = Cart.put

    @query
    def squares(self, of: float) -> list[float | None]:
        return [None, of * of]

    @query
    def ratio(self, of: float) -> Ratio:
        return Ratio(of=of)

    @query
    def nan(self) -> float:
        return math.nan

    @query
    def out_of_range(self) -> None:
        raise Rejected("Too far.", seen=[math.nan, None, 1.5], limits={"low": -math.inf, "high": math.inf})

    @query
    def give(self, dose: Dose | None = None, refill: Refill | None = None) -> None:
        pass

    @query
    def rights(self, own: list[Rights], grant: Grant) -> Rights:
        return own[0] & grant.rights

    @command
    def file(self, ticket: Ticket, note: Note, *, seen: list[int] = []) -> int:  # noqa: B006
        seen.append(1)
        self.emit(Put("ticket", len(seen), ""))
        return self.state.counts["ticket"]

    @query
    def year(self, of: datetime) -> int:
        return of.year

    @query
    def trees(self, plain: Left | None = None, tagged: Not | None = None, many: tuple[Right, ...] = ()) -> int:
        return len(many)

    @published(indexes=[by("team"), by_range("salary"), by_each("phones")])
    def staff(self) -> Staff:
        return Staff(team="a", salary=1234, phones=["555"])

    @published(indexes=[by("team")])
    def blurred(self) -> Blurred:
        return Blurred(team="a")


@asynccontextmanager
async def lab(system, *members, only=None):
    api = Api(system, entities={Lab: members}, authorize=lambda call: Allow("ann", only))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://lab") as http:
        yield http


async def test_a_float_that_json_lacks_is_an_error_and_never_null(system):
    async with lab(system, Lab.squares, Lab.ratio, Lab.nan) as http:
        assert (await http.post("/lab/1/squares", json={"of": 2})).json() == [None, 4]
        for name, body in {"squares": {"of": 1e200}, "ratio": {"of": 1e200}, "nan": {}}.items():
            assert problem(await http.post(f"/lab/1/{name}", json=body)) == (500, "answer-not-encodable")


class Reading(BaseModel):
    values: list[float]


@pytest.mark.parametrize(
    "neighbour",
    [None, 2**70, 0xCB7FF8, datetime.fromisoformat("0001-01-01T00:00+05:00")],
    ids=["nothing", "too large for MessagePack", "like NaN in MessagePack", "before the year 1 in UTC"],
)
def test_only_the_floats_that_json_lacks_are_refused_at_any_depth(neighbour):
    def answers(number):
        for value in (number, {"deep": [(number,)]}, {number}, Reading(values=[number])):
            yield [None, neighbour, value]

    for number in (0.0, 5e-324, sys.float_info.max, -sys.float_info.max):
        for answer in answers(number):
            assert repr(number) in repr(json.loads(encode(answer))[2])
    for number in (math.nan, -math.nan, math.inf, -math.inf):
        for answer in answers(number):
            with pytest.raises(ValueError, match="float"):
                encode(answer)


async def test_a_rejection_names_the_floats_that_json_lacks(system):
    async with lab(system, Lab.out_of_range) as http:
        response = await http.post("/lab/1/out_of_range", json={})
    assert problem(response) == (409, "rejected")
    assert response.json()["seen"] == ["NaN", None, 1.5]
    assert response.json()["limits"] == {"low": "-Infinity", "high": "Infinity"}


@pytest.mark.parametrize("name", ["dose", "refill"])
async def test_a_client_sees_a_validators_value_error_but_not_its_type_error(system, name):
    async with lab(system, Lab.give) as http:
        negative = await http.post("/lab/1/give", json={name: {"mg": -1}})
        with capture_logs() as logs:
            zero = await http.post("/lab/1/give", json={name: {"mg": 0}})
    assert problem(negative) == (400, "invalid-request")
    assert "cannot be negative" in negative.text
    assert problem(zero) == (500, "internal-error")
    assert "internal detail" not in zero.text
    assert [str(each["exc_info"]) for each in logs if each["event"] == "http.request_failed"] == ["an internal detail"]


async def test_flags_can_be_combined(system):
    async with lab(system, Lab.rights) as http:
        assert (await http.post("/lab/1/rights", json={"own": [3], "grant": {"rights": 3}})).json() == 3
        assert (await http.post("/lab/1/rights", json={"own": [4], "grant": {"rights": 3}})).status_code == 400
        schemas = (await http.get("/openapi.json")).json()["components"]["schemas"]
        assert schemas["Rights"] == {"title": "Rights", "type": "integer"}


async def test_a_default_that_can_vary_must_be_sent_so_that_a_retry_is_the_same_call(system):
    async with lab(system, Lab.file) as http:
        schemas = (await http.get("/openapi.json")).json()["components"]["schemas"]
        assert schemas["Ticket"]["required"] == ["id", "stamp"]
        assert schemas["Stamp"]["required"] == ["madeOn"]
        assert schemas["Note"]["required"] == ["writtenAt"]
        ticket = {"id": str(uuid4()), "stamp": {"madeOn": "2030-01-01"}}
        assert (await http.post("/lab/1/file", json={"ticket": ticket, "note": {}})).status_code == 400
        body = {"ticket": ticket, "note": {"writtenAt": "2030-01-01T00:00:00Z"}}
        replies = [(await http.post("/lab/1/file", json=body, headers={"Idempotency-Key": k})).json() for k in "aab"]
        assert replies == [1, 1, 2]


async def test_digits_are_not_read_as_seconds_since_1970(system):
    async with lab(system, Lab.year) as http:
        assert (await http.post("/lab/1/year", json={"of": "2030-01-01T00:00:00+01:00"})).json() == 2030
        assert (await http.post("/lab/1/year", json={"of": "20300101"})).status_code == 400


def nested(name, depth, **fields):
    return fields | ({name: nested(name, depth - 1, **fields)} if depth else {})


async def test_a_small_body_that_is_costly_to_decode_is_refused(system):
    async with lab(system, Lab.trees) as http:
        cheap = {"plain": nested("next", 5), "tagged": nested("of", 30, op="not"), "many": [{}] * 1500}
        assert (await http.post("/lab/1/trees", json=cheap)).json() == 1500
        # Pydantic would try 2 ** 30 combinations. It ignores unknown fields, so these do not end its search either.
        for body in ({"plain": nested("next", 30)}, {"plain": nested("next", 30, x=1)}, {"many": [{}] * 2000}):
            assert problem(await http.post("/lab/1/trees", json=body)) == (413, "request-too-large")
        repeated = f'{{"plain": {json.dumps(nested("next", 30))}, "plain": null}}'
        response = await http.post("/lab/1/trees", content=repeated, headers={"Content-Type": "application/json"})
        assert response.json() == 0


def test_a_dataclass_whose_mask_would_be_ignored_is_refused():
    @pydantic.dataclasses.dataclass
    class Card:
        number: str

        @field_serializer("number")
        def masked(self, number: str) -> str:
            return "***"

    class Purse(PersistentActor[Items, Put]):
        @query
        def cards(self) -> list[Card]:
            return []

    with pytest.raises(DeclarationError, match="Card"):
        Api(ActorSystem("memory://"), entities={Purse: [Purse.cards]}, authorize=lambda call: None)


async def test_only_the_application_can_filter_by_a_field_with_a_serializer(system):
    await system.get(Lab, "1").put("fig")
    async with lab(system, Lab.staff, only={"salary": 1234}) as http:
        page = (await http.get("/lab/staff?team=a")).json()
        assert ids(page) == ["1"]
        assert page["entries"][0]["value"] == {"team": "a", "salary": 1000, "phones": ["***"]}
        for parameter in ("salary=1234", "salary.gt=1", "order_by=salary", "phones=555"):
            assert problem(await http.get(f"/lab/staff?{parameter}")) == (400, "invalid-request")
    async with lab(system, Lab.blurred) as http:
        assert (await http.get("/lab/blurred")).json()["entries"][0]["value"] == "someone"
        assert (await http.get("/lab/blurred?team=a")).status_code == 400
