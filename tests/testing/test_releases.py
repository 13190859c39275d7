"""Two releases of one application run in a simulated cluster, and neither sees the other's code."""

import asyncio
import subprocess
import sys
from contextlib import suppress

import pytest

from actorkit import Rejected
from actorkit.errors import ActorkitError, ConfigurationError, OutcomeUnknown, Unavailable
from actorkit.sharding.region import declared_types
from actorkit.testing import Release

TILLS = """
from __future__ import annotations
from dataclasses import dataclass
import asyncio
from actorkit import Event, PersistentActor, Rejected, Run, State, applies, command, query, step, workflow

class Paid(Event):
    cents: int

class Closed(Rejected, code="kiosk-closed"): ...

@dataclass
class Label:
    text: str

@dataclass
class Receipt:
    label: Label

class Cash(State):
    total: int = 0

    @applies(Paid)
    def paid(self, event: Paid) -> None:
        self.total += event.cents

class Till(PersistentActor[Cash, Paid], name="kiosk-till"):
    @command
    def pay(self, amount: int) -> int:
        if amount < 0:
            raise Closed()
        self.emit(Paid(amount))
        return self.state.total

    @query
    def receipt(self) -> Receipt:
        from kiosk.label import TEXT
        return Receipt(Label(TEXT))

@step
async def kiosk_label() -> str:
    from .label import TEXT
    return TEXT

@workflow
async def kiosk_day(run: Run) -> list[str]:
    morning = await kiosk_label()
    await asyncio.sleep(20)
    return [morning, await kiosk_label()]
"""


def write(folder, label, source=TILLS):
    package = folder / "kiosk"
    package.mkdir(parents=True, exist_ok=True)
    (package / "__init__.py").touch()
    (package / "tills.py").write_text(source)
    (package / "label.py").write_text(f"TEXT = {label!r}")
    return folder


@pytest.fixture
def old(tmp_path):
    return Release("kiosk.tills", at=write(tmp_path / "old", "old"))


@pytest.fixture
def new(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(write(tmp_path / "new", "new"))
    return Release("kiosk.tills")


@pytest.fixture
def incompatible(tmp_path):
    return Release("kiosk.tills", at=write(tmp_path / "bad", "bad", TILLS.replace("cents", "euros")))


async def labels(cluster, release):
    async def read(system):
        found = set()
        for number in range(16):
            till = system.get(release.Till, f"t{number}")
            receipt = await till.receipt()
            assert type(receipt.label) is release.Label
            found.add(receipt.label.text)
            with pytest.raises(release.Closed):
                await till.pay(-1)
        return found

    return await cluster.on(release, read)


async def test_a_canary_a_deploy_and_a_rollback(simulated_cluster, old, new):
    cluster = await simulated_cluster(old, nodes=2)
    assert await labels(cluster, old) == {"old"}
    await cluster.deploy(new, "node-2")
    await asyncio.sleep(5)
    assert await labels(cluster, old) == {"old", "new"}
    assert await labels(cluster, new) == {"old", "new"}
    await cluster.deploy(new)
    assert cluster.node("node-2").lives == 2
    assert await labels(cluster, new) == {"new"}
    with pytest.raises(Unavailable):
        await labels(cluster, old)
    await cluster.deploy(old)
    assert await labels(cluster, old) == {"old"}

    assert "kiosk" not in sys.modules
    assert "kiosk-closed" not in Rejected.registry
    assert "kiosk-till" not in declared_types(())


@pytest.mark.thorough
async def test_runs_and_jobs_use_the_code_of_their_node(simulated_cluster, old, new):
    cluster = await simulated_cluster(old)
    await cluster.on(old, lambda system: system.get(old.kiosk_day, "d").start())
    assert await cluster.on(old, lambda system: system.get(old.kiosk_label.job, "a")()) == "old"
    await asyncio.sleep(1)
    await cluster.deploy(new)
    assert await cluster.on(new, lambda system: system.get(new.kiosk_label.job, "b")()) == "new"
    assert await cluster.on(new, lambda system: system.get(new.kiosk_day, "d").result()) == ["old", "new"]


@pytest.mark.thorough
async def test_calls_go_on_during_a_deploy(simulated_cluster, old, new):
    cluster = await simulated_cluster(old, nodes=3)
    deploy = asyncio.create_task(cluster.deploy(new))
    paid = []

    async def pay(release):
        key = str(len(paid))
        total = await cluster.on(release, lambda node: node.get(release.Till, "t").pay.options(idempotency_key=key)(1))
        paid.append(release)
        assert total == len(paid)

    while not deploy.done():
        for release in (old, new):
            with suppress(Unavailable, OutcomeUnknown):
                await pay(release)
        await asyncio.sleep(0.01)
    await deploy
    assert set(paid) == {old, new}


@pytest.mark.thorough
async def test_a_refused_release_ends_the_deploy(simulated_cluster, old, incompatible):
    cluster = await simulated_cluster(old, nodes=2)
    await cluster.on(old, lambda system: system.get(old.Till, "t").pay(1))
    with pytest.raises(ActorkitError, match="cents"):
        await cluster.deploy(incompatible)
    assert cluster.nodes_of(old) == ["node-2"]
    await cluster.deploy(old)
    assert cluster.nodes_of(old) == ["node-1", "node-2"]


@pytest.mark.thorough
async def test_work_ends_with_its_node(simulated_cluster, old):
    cluster = await simulated_cluster(old)
    asyncio.get_running_loop().call_later(1, cluster.crash, "node-1")
    with pytest.raises(OutcomeUnknown):
        await cluster.on("node-1", lambda _: asyncio.sleep(5))
    with pytest.raises(TypeError, match=r"cluster\.on"):
        cluster.get(old.Till, "t")
    with pytest.raises(ConfigurationError, match="fixture"):
        Release("kiosk.tills")


@pytest.mark.thorough
def test_a_revision_is_read_from_git_and_never_from_the_working_tree(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(write(tmp_path / "backend", "old"))
    for command in ("init -q", "add .", "-c user.name=a -c user.email=a@example.com commit -qm Start"):
        subprocess.run(["git", *command.split()], check=True)
    write(tmp_path / "backend", "new")
    (tmp_path / "backend" / "kiosk_copy.py").write_text(TILLS)
    assert Release("kiosk.label", at="HEAD").TEXT == "old"
    assert Release("kiosk.label").TEXT == "new"
    assert Release("kiosk_copy").Closed.code == Release("kiosk.tills").Closed.code
    with pytest.raises(ConfigurationError, match="no module kiosk_copy"):
        Release("kiosk_copy", at="HEAD")
    with pytest.raises(ConfigurationError, match="v9"):
        Release("kiosk", at="v9")


@pytest.mark.thorough
def test_a_renamed_workflow_or_step_must_keep_its_stored_name(simulated_cluster, old, tmp_path):
    renamed = TILLS.replace("kiosk_day", "shift").replace("kiosk_label", "sign")
    kept = renamed.replace("@workflow", "@workflow(name='kiosk_day')").replace("@step", "@step(name='kiosk_label')")
    wrong = Release("kiosk.tills", at=write(tmp_path / "wrong", "new", renamed))
    right = Release("kiosk.tills", at=write(tmp_path / "right", "new", kept))

    async def story():
        cluster = await simulated_cluster(old)
        await cluster.on(old, lambda system: system.get(old.kiosk_day, "d").start())
        await asyncio.sleep(1)
        with pytest.raises(ActorkitError, match="kiosk_day"):
            await cluster.deploy(wrong)
        await cluster.deploy(right)
        return await cluster.on(right, lambda system: system.get(right.shift, "d").result())

    assert simulated_cluster.run(story()) == ["old", "new"]
