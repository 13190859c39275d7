"""The stream of a sharded actor's query."""

import enum
import math
from typing import Annotated

import msgspec
import pytest

from actorkit import Rejected, Sealed, ShardedActor, command, current_context, query
from actorkit.errors import DeclarationError
from actorkit.http import Allow, ApiSettings
from tests.http.servers import client_of, next_page, on_both, problem, stream
from tests.http.shop import Address, shop_api
from tests.support.tuning import tuned
from tests.support.waiting import until

gone = []


class Side(enum.Enum):
    HOME = "home"
    AWAY = "away"


class Match(ShardedActor):
    def started(self) -> None:
        if self.entity_id == "broken":
            raise ValueError("a bug")

    @query
    def score(self, name: str) -> str:
        if name == "banned":
            raise Rejected("You are banned.")
        return f"{name} as {current_context().get('user')}"

    @score.left
    def leave(self, name: str) -> None:
        gone.append(name)

    @query
    def seats(
        self, row: Annotated[int, msgspec.Meta(ge=1)], side: Side = Side.HOME, *, tags: tuple[str, ...] = ()
    ) -> str:
        return f"{row} {side.name} {tags}"

    @query
    def deliveries(self, to: Address, note: str | None = None) -> Address:
        return to

    @query
    def replay(self) -> int:
        if "the rights" in gone:
            raise Rejected("It is gone.", by=msgspec.to_builtins(Sealed(b"ciphertext")), hours=math.inf)
        return 0

    @command
    def goal(self, text: str) -> None:
        self.score.publish(text)

    @command
    def restart(self) -> None:
        self.stop()


LISTED = {"events": {Match: [Match.score, Match.seats]}, "entities": {}, "workflows": ()}


@on_both
async def test_a_stream_has_first_and_published_values_and_its_end_leaves(serve, system):
    gone.clear()
    http = await serve(**LISTED)
    async with stream(http, "/match/m/score?name=7") as (response, lines):
        assert response.headers["Content-Type"] == "text/event-stream"
        assert await next_page(lines) == {"value": "7 as ann", "is_first": True}
        await system.get(Match, "m").goal("1:0")
        assert await next_page(lines) == {"value": "1:0", "is_first": False}
        await system.get(Match, "m").restart()
        assert await next_page(lines) == {"value": "7 as ann", "is_first": True}
    await until(lambda: gone == ["7"])


async def test_arguments_are_checked_and_authorize_sees_what_the_query_gets(serve):
    calls = []

    def authorize(call):
        calls.append((call.kind, call.name, dict(call.arguments)))
        return Allow()

    http = await serve(**LISTED, authorize=authorize)
    async with stream(http, '/match/m/seats?row=3&tags=["a"]') as (_, lines):
        assert (await next_page(lines))["value"] == "3 HOME ('a',)"
    assert calls == [("events", "seats", {"row": 3, "side": Side.HOME, "tags": ("a",)})]
    async with stream(http, "/match/m/seats?row=3&side=away") as (_, lines):
        assert (await next_page(lines))["value"] == "3 AWAY ()"
    for wrong in ("", "row=0", "row=x", "row=1&side=left", "row=1&other=2", "row=1&row=2", 'row=1,"side":"away"'):
        assert problem(await http.get(f"/match/m/seats?{wrong}")) == (400, "invalid-request")
    assert "query string" in (await http.get("/match/m/seats")).json()["detail"]
    assert (await http.get("/match/m/score?name=banned")).status_code == 409


@on_both
async def test_a_withdrawn_authorization_ends_the_stream(serve):
    allowed = [Allow("ann")]
    http = await serve(**LISTED, authorize=lambda _: allowed[-1], settings=tuned(ApiSettings, reauthorize_s=0.05))
    async with stream(http, "/match/m/score?name=ann") as (_, lines):
        await next_page(lines)
        allowed.append(None)
        assert await next_page(lines) is None
    assert (await http.get("/match/m/score?name=ann")).status_code == 403


async def test_an_outage_ends_the_stream_without_a_status_that_would_end_an_event_source(serve):
    http = await serve(**LISTED)
    response = await http.get("/match/broken/score?name=ann")
    assert response.status_code == 200
    assert "event: problem" in response.text
    assert "/problems/unavailable" in response.text


async def test_a_later_rejection_has_the_details_of_a_first_one_and_hides_sealed_values(serve, system):
    gone.clear()
    http = await serve(**LISTED | {"events": {Match: [Match.replay]}})
    async with stream(http, "/match/m/replay") as (_, lines):
        await next_page(lines)
        gone.append("the rights")
        await system.get(Match, "m").restart()
        later = await next_page(lines)
    assert "__sealed__" not in str(later)
    assert later == (await http.get("/match/m/replay")).json()


async def test_openapi_lists_the_stream_and_only_queries_can_be_listed(system):
    operation = shop_api(system, **LISTED).openapi()["paths"]["/match/{id}/seats"]["get"]
    required = {each["name"]: each.get("required", False) for each in operation["parameters"] if each["in"] == "query"}
    assert required == {"row": True, "side": False, "tags": False}
    data = operation["responses"]["200"]["content"]["text/event-stream"]["schema"]
    assert data["properties"] == {"value": {"type": "string"}, "is_first": {"type": "boolean"}}
    with pytest.raises(DeclarationError, match="not one of its queries"):
        shop_api(system, events={Match: [Match.goal]})


@pytest.mark.thorough
@on_both
async def test_a_client_that_stops_reading_delays_neither_the_others_nor_the_stop(server, system):
    """https://github.com/sysid/sse-starlette/issues/89 and https://github.com/Scille/parsec-cloud/issues/9099"""
    gone.clear()
    async with (
        server(shop_api(system, **LISTED)) as base,
        client_of(base) as http,
        stream(http, "/match/m/score?name=frozen") as (_, frozen),
    ):
        await next_page(frozen)
        async with stream(http, "/match/m/score?name=quick") as (_, quick):
            await next_page(quick)
            for _ in range(60):
                await system.get(Match, "m").goal("x" * 500_000)
                assert not (await next_page(quick))["is_first"]
        while not (await next_page(frozen))["is_first"]:
            pass
        assert "frozen" not in gone
        await system.stop()
        assert await next_page(frozen) is None


async def test_a_model_is_an_argument_and_a_value(serve):
    http = await serve(**LISTED | {"events": {Match: [Match.deliveries]}})
    async with stream(http, '/match/m/deliveries?to={"zipCode":"10115"}') as (_, lines):
        assert (await next_page(lines))["value"]["zipCode"] == "10115"
