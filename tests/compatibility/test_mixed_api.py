"""An HTTP API in front of a real node of a release."""

import inspect

import httpx
import pytest

from actorkit import ActorSystem
from actorkit.http import Allow, Api, ApiSettings
from tests.compatibility import approved_orders
from tests.compatibility.approved_orders import Approval, approved_order
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.compatibility.old_programs import old
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", [PREVIOUS_RELEASE])
async def test_a_run_on_an_old_node_belongs_to_its_user_and_gets_its_signal(tmp_path, release):
    url = f"sqlite:///{tmp_path}/journal.db"
    system = ActorSystem(url, name="new", owns=False)
    api = Api(
        system,
        workflows={approved_order: [Approval]},
        authorize=lambda call: Allow(call.headers["X-User"]),
        settings=ApiSettings(wait_max_s=PATIENCE_S),
    )
    http = httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://shop/approved_order/o-1")
    http.headers["X-User"] = "ann"

    async def is_started():
        return (await http.post("/start", json={"cents": 5})).is_success

    async def about():
        return (await http.get("/status")).json()["waits"].get("approval")

    async with old(unpack_release(release, tmp_path / release), inspect.getsource(approved_orders), url) as node:
        assert node.ready, node.said
        async with system, http:
            await until(is_started)
            assert (await http.get("/status", headers={"X-User": "bob"})).status_code == 404
            await http.post("/approval", params={"about": await until(about)}, json={"by": "cy"})
            assert (await http.get("/result")).json() == "5 for ann by cy"
