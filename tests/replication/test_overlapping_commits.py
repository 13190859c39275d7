"""A fail-over that strikes while several commits of one node wait for the standby."""

import asyncio
from contextlib import suppress
from itertools import count

import psutil
import pytest

from actorkit import ActorSystem, CallError
from actorkit.testing.checkers.contents import read_contents
from examples.wallet.domain import Wallet
from tests.checkers.journal_audit import audit_journal
from tests.replication.pair import running_pair, sql
from tests.support.waiting import until

pytestmark = pytest.mark.slow

CALLERS = 12
WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query ~ '[.](append|record)'"


@pytest.mark.verifies("P2", "a fail-over under overlapping commits")
@pytest.mark.parametrize("standby_has_them", [False, True])
async def test_every_deposit_counts_once(standby_has_them):
    """Either the waiting commits are lost, or the standby has them although the node never hears of it."""
    with running_pair() as pair:
        await pair.synchronous()
        url = f"postgresql:///postgres?host={pair.primary.directory},{pair.standby.directory}&user=postgres"
        async with ActorSystem(url, entities=[Wallet]) as system:
            await system.served()
            await system.store.standby.require_standby(True)
            balances = [0] * CALLERS
            is_over = False

            async def deposit(number):
                wallet = system.get(Wallet, f"w{number}")
                for key in count():
                    while balances[number] == key:
                        with suppress(CallError):
                            balances[number] = await wallet.deposit.options(idempotency_key=f"k{key}")(1)
                        await asyncio.sleep(0)
                    assert balances[number] == key + 1
                    if is_over:
                        return

            callers = asyncio.gather(*map(deposit, range(CALLERS)))
            receiver = psutil.Process(await sql(pair.standby, "SELECT pid FROM pg_stat_wal_receiver"))

            async def pause_with_overlap():
                receiver.suspend()
                if await sql(pair.primary, WAITING) >= 2:
                    return True
                receiver.resume()
                before = min(balances)
                await until(lambda: min(balances) > before)
                return False

            await until(lambda: min(balances) > 20)
            await until(pause_with_overlap)
            pair.primary.kill()
            if not standby_has_them:
                pair.standby.kill()
                await asyncio.to_thread(pair.standby.start)
            else:
                receiver.resume()
            assert await sql(pair.standby, "SELECT pg_promote()")
            await system.store.standby.require_standby(False)
            before = list(balances)
            await until(lambda: all(now > was + 3 for now, was in zip(balances, before, strict=True)))
            is_over = True
            await callers
            assert [(await system.get(Wallet, f"w{n}").account()).balance for n in range(CALLERS)] == balances
            assert audit_journal(await read_contents(system.store)) == []
