"""A test on virtual time fails with the cause of an endless retry, and a timeout ends it wherever it strikes."""

import asyncio
import signal
from datetime import timedelta

import pytest

from actorkit import Event, PersistentActor, Run, RunCancelled, State, applies, command, query, step, workflow
from actorkit.errors import SimulationStuck
from actorkit.testing import ActorSystems, SimulatedClusters, killed_everywhere, lives, to

pytestmark = pytest.mark.thorough

DAY_S = 24 * 3600
failures_left = [0]


class Touched(Event):
    pass


class Touches(State):
    count: int = 0

    @applies(Touched)
    def touched(self, _: Touched) -> None:
        self.count += 1


class Doorbell(PersistentActor[Touches, Touched]):
    @command
    def ask(self, how: str) -> None:
        if how == "message":
            self.send(self.get(Doorbell, "other").ring())
        else:
            self.remind("later", self.ring(), after=timedelta(seconds=1))

    @command
    def ring(self) -> None:
        raise KeyError("no wire")

    @command
    def touch(self) -> None:
        self.emit(Touched())

    @query
    def hang(self) -> None:
        time_is_up()


@step(name="stalls-connect")
async def connect() -> None:
    if failures_left[0]:
        failures_left[0] -= 1
        raise ConnectionError("no route")


@step(name="stalls-hang")
async def hang() -> None:
    time_is_up()


@workflow(name="stalls-job")
async def job(run: Run, how: str) -> None:
    match how:
        case "step":
            await connect()
        case "deadline":
            async with asyncio.timeout(DAY_S / 12):
                await connect()
        case "held":
            raise KeyError("no such plan")
        case "hanging step":
            await hang()
        case "hanging workflow":
            time_is_up()
        case "signal":
            await run.wait(int)


@pytest.fixture
def systems():
    failures_left[0] = -1
    systems = ActorSystems(1)
    systems.stall_callbacks_max = 5_000
    return systems


@pytest.mark.parametrize(
    ("how", "cause"),
    [
        ("step", r"step stalls-connect#1 of run stalls-job/r has failed \d+ times.*ConnectionError: no route"),
        ("held", r"run stalls-job/r is held: .*no such plan"),
        ("message", r"message from Doorbell/a to Doorbell/other has failed.*no wire"),
        ("reminder", r"reminder 'later' of Doorbell/a has failed.*no wire"),
    ],
)
def test_a_stall_fails_the_test_with_its_cause(systems, how, cause):
    async def test():
        system = await systems(Doorbell)
        if how in ("step", "held"):
            await system.get(job, "r")(how)
        await system.get(Doorbell, "a").ask(how)
        while True:
            await asyncio.sleep(1)

    with pytest.raises(SimulationStuck, match=cause + ".*stall_callbacks_max"):
        systems.run(test())


def test_a_simulated_cluster_fails_with_the_cause_too():
    clusters, failures_left[0] = SimulatedClusters(1), -1
    clusters.stall_callbacks_max = 5_000

    async def test():
        await (await clusters()).get(job, "r")("step")

    with pytest.raises(SimulationStuck, match="no route"):
        clusters.run(test())


@pytest.mark.parametrize("how", ["sleep", "deadline", "no limit"])
def test_a_long_outage_that_ends_is_no_stall(systems, how):
    async def test():
        run = (await systems()).get(job, "r")
        await run.start("deadline" if how == "deadline" else "step")
        if how == "deadline":
            with pytest.raises(RunCancelled):
                await run.result()
            return
        if how == "sleep":
            await asyncio.sleep(DAY_S / 12)
            failures_left[0] = 0
        else:
            systems.stall_callbacks_max, failures_left[0] = None, 200
        await run.result()

    systems.run(test())
    assert systems.loop.steps > 10_000


def test_a_failure_that_is_over_does_not_count(systems):
    async def test():
        system, failures_left[0] = await systems(), 20
        await system.get(job, "r")("step")
        await system.get(job, "held").start("held")
        await asyncio.sleep(1)
        await system.get(job, "held").terminate()
        for _ in range(6_000):
            await asyncio.sleep(1)

    systems.run(test())
    assert systems.loop.steps > 12_000


class TimeIsUp(BaseException):
    """Like the exception of pytest-timeout."""


def time_is_up():
    signal.raise_signal(signal.SIGALRM)


@pytest.fixture
def alarm():
    def handler(*_):
        raise TimeIsUp

    before = signal.signal(signal.SIGALRM, handler)
    yield
    assert signal.signal(signal.SIGALRM, before) is handler


@pytest.mark.parametrize("where", ["hanging step", "hanging workflow", "handler", "callback", "task"])
def test_a_timeout_ends_the_test_wherever_it_strikes(systems, alarm, where):
    async def background():
        time_is_up()

    async def test():
        system = await systems(Doorbell)
        await system.get(job, "failing").start("step")
        await asyncio.sleep(1)
        if where == "handler":
            await system.get(Doorbell, "a").hang()
        elif where == "callback":
            asyncio.get_running_loop().call_soon(time_is_up)
        elif where == "task":
            await asyncio.wait([asyncio.create_task(background())])
        else:
            await system.get(job, "r").start(where)
        await asyncio.sleep(60)

    with pytest.raises(TimeIsUp) as raised:
        systems.run(test())
    assert systems.loop.now_s < 2
    assert "no route" in "".join(raised.value.__notes__)


def test_a_timeout_ends_killed_everywhere(alarm):
    with pytest.raises(TimeIsUp):
        killed_everywhere(to(job, "r").start("hanging step"))


async def poll(system):
    while True:
        await asyncio.sleep(1)


async def wait_for_ever(system):
    await asyncio.Event().wait()


@pytest.mark.parametrize("meanwhile", [poll, wait_for_ever])
def test_an_endless_meanwhile_is_cancelled_after_the_run(meanwhile):
    checked = []

    async def check(system):
        checked.append((await system.get(job, "r").status()).phase)

    deaths = killed_everywhere(to(job, "r").start("nothing"), meanwhile=meanwhile, check=check)
    assert checked == ["done"] * (len(deaths.boundaries) + 1)


def test_a_meanwhile_that_outlasts_the_run_finishes():
    async def late(system):
        await system.get(job, "r").result()
        await asyncio.sleep(DAY_S)
        raise LookupError("the end")

    with pytest.raises(LookupError, match="the end"):
        killed_everywhere(to(job, "r").start("nothing"), meanwhile=late)


@pytest.mark.parametrize(
    ("how", "cause"),
    [("held", "is held.*no such plan"), ("step", "no route"), ("signal", "waits for signal int\n`meanwhile`")],
)
def test_an_endless_meanwhile_does_not_hide_a_run_that_cannot_end(how, cause, monkeypatch):
    monkeypatch.setattr(lives, "_IDLE_WAITS_MAX", 3_000)
    monkeypatch.setattr(lives, "_TRIES_MAX", 20)
    failures_left[0] = -1
    with pytest.raises(AssertionError, match=cause):
        killed_everywhere(to(job, "r").start(how), meanwhile=poll)
