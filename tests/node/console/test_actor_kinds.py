"""A StateActor's page has its latest state and no past. Sharded actors appear on the cluster's page and as metrics."""

import json
import re

import pytest

import actorkit
from actorkit import ActorSystem, ShardedActor, State, StateActor, command
from actorkit._node.console.rendering import url
from actorkit.errors import ActorFailed
from actorkit.operations import NodeMetrics
from actorkit.testing.systems import ALONE
from tests.node.console.bank import HOSTILE, ConAccount
from tests.node.console.kit import LAPTOP, LAYOUT_FAULTS, PHONE, chromium, open_page, screenshots
from tests.node.console.visitor import Visitor, bearer, links
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class Choices(State):
    theme: str = "light"
    changes: int = 0


class Preferences(StateActor[Choices], name="con-preferences"):
    @command
    def choose(self, theme: str) -> None:
        self.state.theme = theme
        self.state.changes += 1

    @command
    def reset(self) -> None:
        self.delete()


class Sensor(ShardedActor, name="con-sensor"):
    @command
    async def report(self, is_broken: bool = False) -> None:
        if is_broken:
            raise RuntimeError("broken")


ANN = "con-preferences/ann"


@pytest.fixture
async def system():
    entities = [Preferences, Sensor, ConAccount]
    async with ActorSystem("memory://", entities=entities, settings=ALONE, operations="127.0.0.1:0") as system:
        ann = system.get(Preferences, "ann")
        await ann.choose("sepia")
        with actorkit.context(user="ann", request="req-1"):
            await system.atomically(ann.choose(HOSTILE), system.get(ConAccount, "ann").deposit(5))
        for id in "abc":
            await system.get(Sensor, id).report()
        with pytest.raises(ActorFailed):
            await system.get(Sensor, "a").report(is_broken=True)
        await system.get(Sensor, "a").report()
        yield system


@pytest.mark.parametrize("has_class", [True, False])
async def test_the_page_of_a_state_actor_says_that_its_past_is_gone(system, has_class, monkeypatch):
    if not has_class:
        monkeypatch.setattr(system, "entity_type", lambda _: None)
    visitor = Visitor(system)
    assert url("/entity", id=ANN) in links(await visitor.get(url("/entities", type="con-preferences")))
    page = await visitor.get(url("/entity", id=ANN))
    assert "past is gone" in page.text
    assert "changes 2" in page.text
    assert "con-account/ann" in page.text
    assert "What if" not in page.text
    for link in links(page):
        assert (await visitor.get(link)).status < 400, link

    earlier = await visitor.get(url("/entity", id=ANN, version=1))
    assert "Version 1 is gone" in earlier.text
    assert "sepia" not in earlier.text
    assert (await visitor.get(url("/entity", id=ANN, version=1, format="json"))).status == 404
    latest = await visitor.get(url("/entity", id=ANN, format="json"))
    assert json.loads(latest.html)["state"] == {"theme": HOSTILE, "changes": 2}
    what_if = await visitor.get(url("/what-if", id=ANN))
    assert what_if.status == 409
    assert ("StateActor" in what_if.text) == has_class

    await system.get(Preferences, "ann").reset()
    deleted = await visitor.get(url("/entity", id=ANN))
    assert "deleted" in deleted.text
    assert "changes 2" not in deleted.text


async def test_the_metrics_count_sharded_actors_by_class(system):
    samples = [sample for metric in NodeMetrics(system).collect() for sample in metric.samples]
    own = [each for each in samples if each.labels.get("type") == "con-sensor"]
    assert {each.name.removeprefix("actorkit_sharded_"): each.value for each in own} == {
        "instances": 3,
        "waiting_calls": 0,
        "calls_total": 5,
        "starts_total": 4,
        "failures_total": 1,
        "refused_calls_total": 0,
        "stops_total": 1,
        "followers": 0,
        "rejoins_total": 0,
    }
    assert [each.labels["reason"] for each in own if "reason" in each.labels] == ["failed"]


@pytest.mark.slow
@pytest.mark.heavy
async def test_both_kinds_in_a_browser(system, tmp_path):
    async def shows_all_sensors():
        text = (await Visitor(system).get(url("/cluster"))).text
        return re.search(rf"con-sensor {re.escape(system.node.name)} 3 \S+ 0 1 ", text)

    await until(shows_all_sensors)
    origin = system.console_url.removesuffix("/console")
    async with chromium() as browser:
        page, faults = await open_page(browser, extra_http_headers=bearer(system))
        for name, path in {"state-actor": url("/entity", id=ANN, version=1), "sharded": url("/cluster")}.items():
            await page.goto(origin + path)
            for size in (PHONE, LAPTOP):
                await page.set_viewport_size(size)
                assert await page.evaluate(LAYOUT_FAULTS) == []
            await page.screenshot(path=screenshots(tmp_path) / f"{name}.png")
    assert faults == []
