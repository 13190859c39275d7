"""An earlier release and this one give an open step the same key, whichever of them began its run."""

import asyncio
import json
import shutil

import pytest

from tests.compatibility.history import PREVIOUS_RELEASE, python_for, unpack_release, with_previous
from tests.docs.pages import PROJECT

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, json, sys
from datetime import timedelta
from actorkit import ActorSystem, Run, step, step_key, workflow
from actorkit.clock import SystemClock

url, keep, action, *ids = sys.argv[1].split()
KEYS = {}

class Clock(SystemClock):
    ahead_us = 0

    def wall_us(self):
        return super().wall_us() + self.ahead_us

@step
async def charge(id: str) -> None:
    KEYS[id] = step_key()
    if action == "begin":
        raise OSError("the bank is away")

@workflow(keep=timedelta(days=1) if keep == "keep" else None)
async def pay(run: Run, loops: int) -> None:
    if loops:
        run.again(pay, loops - 1)
    await charge(run.id)

async def main():
    clock = Clock()
    async with ActorSystem(url, shards=8, clock=clock) as system:
        await system.served()
        for id in ids:
            run = system.get(pay, id)
            await (run.start if action == "begin" else run)(int(id.startswith("loop")))
            while action != "remove" and id not in KEYS:
                await asyncio.sleep(0.01)
        if action == "remove":
            clock.ahead_us = 2 * 86_400 * 10**6
            await system.retention.sweep()
            assert [(await system.get(pay, id).status()).phase for id in ids] == [""] * len(ids)
    print(json.dumps(KEYS))

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpack_release("0.2.0", tmp_path_factory.mktemp("0.2.0"))


async def keys(release, url, words, program=PROGRAM):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        python_for(release), "-c", program, f"{url} {words}", cwd=release, stdout=pipe, stderr=pipe
    )
    try:
        async with asyncio.timeout(120):
            out, err = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0, err.decode()
    return json.loads(out.splitlines()[-1])


@pytest.mark.old_release
async def test_open_steps_keep_their_keys_through_an_upgrade(released, tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    removed = await keys(released, url, "forever finish reused")
    await keys(released, url, "keep remove reused")
    begun = await keys(released, url, "keep begin once loop")
    assert await keys(PROJECT, url, "keep finish once loop") == begun

    begun = await keys(PROJECT, url, "keep begin reused new")
    assert begun["reused"] != removed["reused"]
    assert await keys(PROJECT, url, "keep finish reused new") == begun


@pytest.mark.long_cases("0.3.0")
@pytest.mark.parametrize("version", with_previous("0.3.0", "0.4.0", "0.7.0"))
async def test_open_steps_keep_their_scoped_keys_through_an_upgrade_and_a_supported_rollback(tmp_path, version):
    release = unpack_release(version, tmp_path / "release")
    url = f"sqlite:///{tmp_path}/journal.db"
    begun = await keys(release, url, "forever begin old")
    continued = await keys(PROJECT, url, "forever begin old new loop")
    assert continued["old"] == begun["old"]
    finishing = release if version == PREVIOUS_RELEASE else PROJECT
    assert await keys(finishing, url, "forever finish old new loop") == continued


PLAIN = """
import asyncio, json, sys
from actorkit import ActorSystem, Run, step, step_key, workflow

url, cents, *ids = sys.argv[1].split()
KEYS = {}

@step
async def charge(id: str) -> None:
    KEYS[id] = step_key()
    raise OSError("the bank is away")

@workflow
async def pay(run: Run, cents: int) -> None:
    await charge(run.id)

async def main():
    async with ActorSystem(url, shards=1) as system:
        for id in ids:
            await system.get(pay, id).start(int(cents))
            while id not in KEYS:
                await asyncio.sleep(0.01)
    print(json.dumps({id: KEYS[id] for id in ids}))

asyncio.run(main())
"""


@pytest.mark.old_release
async def test_in_a_journal_of_0_1_1_open_runs_keep_their_keys_and_new_ones_get_keys_by_arguments(tmp_path):
    release = unpack_release("0.1.1", tmp_path / "release")
    url = f"sqlite:///{tmp_path}/journal.db"
    begun = await keys(release, url, "5 old", PLAIN)
    shutil.copy(tmp_path / "journal.db", tmp_path / "backup.db")
    upgraded = await keys(PROJECT, url, "5 old new", PLAIN)
    restored = await keys(PROJECT, f"sqlite:///{tmp_path}/backup.db", "7 new", PLAIN)
    assert upgraded["old"] == begun["old"]
    assert restored["new"] != upgraded["new"]
