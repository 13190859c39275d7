from fastapi.testclient import TestClient
from httpx import ASGITransport, AsyncClient
from market.routes import app

from actorkit.testing import ActorSystems, hosted


def test_a_checkout_without_credit_takes_no_stock() -> None:
    with TestClient(hosted(app)) as client:
        client.post("/stock/add/tea/5")
        response = client.post("/orders/checkout/ann/tea")
        assert response.status_code == 409
        assert response.json()["detail"] == "The credit is too low."
        assert client.get("/stock").json() == {"tea": 5}


async def test_the_last_unit_is_sold_once(actor_system: ActorSystems) -> None:
    transport = ASGITransport(hosted(app, await actor_system()))
    async with AsyncClient(transport=transport, base_url="http://market") as client:
        await client.post("/stock/add/tea/1")
        await client.post("/payment/add_funds/ann/25")
        assert (await client.post("/orders/checkout/ann/tea")).json() == {"stock": 0, "credit": 15}
        assert (await client.post("/orders/checkout/ann/tea")).status_code == 409
        assert (await client.get("/stock")).json() == {}
