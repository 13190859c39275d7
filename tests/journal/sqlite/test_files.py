"""The journal's file is deleted, or replaced, while a system runs: it notices within moments, and answers nobody."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from actorkit import ActorSystem, SystemSettings
from actorkit.errors import CallError, JournalFailed
from actorkit.sharding.settings import ShardingSettings
from tests.persistence.actors import Account

pytestmark = pytest.mark.thorough

QUICK = SystemSettings(sharding=ShardingSettings(drain_timeout_s=0.1))
"""In production the process ends; here the system is stopped."""


def delete(file: Path) -> None:
    file.unlink()


def delete_log(file: Path) -> None:
    file.with_name(f"{file.name}-wal").unlink()


def replace(file: Path) -> None:
    copy = file.with_name("copy")
    shutil.copy(file, copy)
    copy.rename(file)


@pytest.mark.verifies("the journal's file is deleted or replaced")
@pytest.mark.parametrize("harm", [delete, delete_log, replace])
async def test_a_journal_that_is_taken_away_ends_the_process_before_more_is_answered(
    tmp_path: Path, harm: Callable[[Path], None]
) -> None:
    failed: asyncio.Future[JournalFailed] = asyncio.get_running_loop().create_future()
    system = ActorSystem(f"sqlite:///{tmp_path}/a.db", on_fatal=failed.set_result, settings=QUICK)
    async with system:
        account = system.get(Account, "a")
        assert await account.put(1) == 1
        harm(tmp_path / "a.db")
        with pytest.raises(CallError):
            await account.put.options(deadline_s=0.5)(2)
        assert "deleted or replaced" in str(await asyncio.wait_for(failed, 10))


@pytest.mark.verifies("the journal's file is deleted or replaced")
async def test_an_idle_system_notices_too(tmp_path: Path) -> None:
    failed: asyncio.Future[JournalFailed] = asyncio.get_running_loop().create_future()
    async with ActorSystem(f"sqlite:///{tmp_path}/a.db", on_fatal=failed.set_result, settings=QUICK) as system:
        assert await system.get(Account, "a").put(1) == 1
        delete(tmp_path / "a.db")
        await asyncio.wait_for(failed, 30)
