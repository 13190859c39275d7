"""A validator that converts a value runs once for each request."""

from typing import Annotated

from pydantic import AfterValidator

from actorkit import PersistentActor, Run, query, workflow
from tests.http.shop import Items, Put

Doubled = Annotated[int, AfterValidator(lambda value: 2 * value)]


class Mirror(PersistentActor[Items, Put]):
    @query
    def show(self, value: Doubled) -> int:
        return value


@workflow
async def collect(run: Run, value: Doubled) -> int:
    return value


async def test_an_argument_is_converted_once(serve):
    http = await serve(entities={Mirror: [Mirror.show]}, workflows=[collect])
    assert (await http.post("/mirror/1/show", json={"value": 1})).json() == 2
    await http.post("/collect/1/start", json={"value": 1})
    assert (await http.get("/collect/1/result")).json() == 2
