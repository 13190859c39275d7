from fastapi import FastAPI

from actorkit.http import current_system

from .entities import Item, User

app = FastAPI()


@app.post("/stock/add/{item}/{units}")
async def add_stock(item: str, units: int) -> dict[str, int]:
    return {"stock": await current_system().get(Item, item).add(units)}


@app.get("/stock/find/{item}")
async def find_stock(item: str) -> dict[str, int]:
    return {"stock": await current_system().get(Item, item).stock()}


@app.post("/payment/add_funds/{user}/{credit}")
async def add_funds(user: str, credit: int) -> dict[str, int]:
    return {"credit": await current_system().get(User, user).add(credit)}


@app.post("/orders/checkout/{user}/{item}")
async def checkout(user: str, item: str) -> dict[str, int]:
    system = current_system()
    stock, credit = await system.atomically(system.get(Item, item).add(-1), system.get(User, user).add(-10))
    return {"stock": stock, "credit": credit}


@app.get("/stock")
async def list_stock() -> dict[str, int]:
    view = current_system().view(Item.on_sale)
    await view.caught_up()  # Without this, the view may lack the latest writes.
    return {item: entry.value for item, entry in view.items().items()}
