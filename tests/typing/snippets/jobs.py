# pyright: strict
"""A step that is passed to ``get`` keeps the types of its parameters and its result."""

from datetime import timedelta
from typing import assert_type

from actorkit import ActorSystem, Client, Debounce, Run, Workers, step
from actorkit.testing import to


@step(on=Workers("typed"), keep=timedelta(days=1))
def measure(source: str, *, exact: bool = False) -> int:
    return len(source) + exact


async def consume(system: ActorSystem, fence: int) -> None: ...


async def unfenced(system: ActorSystem) -> None: ...


ActorSystem(tasks=[consume])
ActorSystem(tasks={"orders": consume})
ActorSystem(tasks=[unfenced])  # error


async def jobs(system: ActorSystem, client: Client, run: Run, hour: timedelta) -> None:
    assert_type(await system.get(measure, "j")("a", exact=True), int)
    assert_type(await system.get(measure.options(key="ann"), "j").result(), int)
    assert_type(await run.get(measure.options(priority=1).delayed(hour), "j")("a"), int)
    assert_type(client(client.get(measure.delayed(hour), "j").start("a")), bool)
    assert_type(await to(measure, "j").result(), int)
    assert_type(await run.do(measure.options(key="ann")("a"), undo=measure.options(key="ann")("b")), int)
    system.runs(measure.job)

    await system.get(measure, "j").start(1)  # error
    await system.get(measure.options(key="ann"), "j")()  # error
    await system.get(measure.delayed(hour), "j").start("a", exact="yes")  # error
    await Debounce(measure.job, quiet=hour)(system, "key", 1)  # error
    measure.delayed(30)  # error
    system.runs(measure)  # error
