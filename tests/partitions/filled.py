"""The contents of a partitioned journal that the console and the CLI must list."""

import actorkit
from actorkit import atomically
from actorkit._node.admin.messages import rejected_messages
from actorkit._node.console.rendering import url
from tests.node.console.bank import ConAccount, con_queue
from tests.node.console.kit import reaches
from tests.partitions.operated import id_in
from tests.support.waiting import until

ANN, BOB = id_in(0, "con-account", "ann"), id_in(1, "con-account", "bob")
RUNS = [id_in(n, "con_queue", "queued") for n in range(2)]
BANNER = "incomplete: they leave out partition 1."
SECTIONS = "", "/entities", "/runs", "/projections", "/schedules", "/limits", "/workers", "/dead-letters", "/cluster"
PAGES = [
    *map(url, SECTIONS),
    url("/entity", id=f"con-account/{ANN}"),
    url("/what-if", id=f"con-account/{ANN}"),
    url("/run", id=f"con_queue/{RUNS[0]}"),
    url("/trace", of="req-1"),
    url("/search", q="queued"),
    url("/search", q=f"con_queue/{RUNS[0]}"[:-1]),
]


async def fill(system):
    """Stores a message, a transaction and two dead letters that cross partitions, and a run in each."""
    ann, bob = system.get(ConAccount, ANN), system.get(ConAccount, BOB)
    with actorkit.context(request="req-1"):
        await ann.deposit(100)
        await ann.pay(BOB, 30)
        await atomically(ann.withdraw(1), bob.deposit(1))
    with actorkit.context(request="req-2"):
        await bob.charge(ANN, 1000, "a boat")
        await until(lambda: letters(system, 1))
        await ann.charge(BOB, 1000, "a car")
        await until(lambda: letters(system, 2))
    for id in RUNS:
        await system.get(con_queue, id).start("acme")
        await reaches(system.get(con_queue, id), "waiting")


async def letters(system, count):
    found = [each async for each in rejected_messages(system.store, page=1)]
    return len(found) == count and found
