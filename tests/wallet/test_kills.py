"""Transfers on three processes with one journal, one of which is killed."""

import asyncio
from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest

from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from tests.support.postgres import PostgresServer
from tests.wallet.nodes import node

pytestmark = pytest.mark.slow

MORTAL = "mortal"
STEPS = 5
"""A transfer between wallets of one process takes more commits than that."""


async def ids_served_by_mortal(url: str, prefix: str) -> Callable[[str], str]:
    """Makes new ids of wallets and transfers that are served by the process that is about to die."""
    async with ActorSystem(url, owns=False) as system:
        owners = [shard.owner for shard in await system.shards()]
    ids = (f"{prefix}-{number}" for number in count())
    return lambda kind: next(id for id in ids if owners[shard_of(f"{kind}/{id}", len(owners))].startswith(f"{MORTAL}#"))


@pytest.mark.heavy
@pytest.mark.long_cases("postgresql")
@pytest.mark.verifies("P15")
@pytest.mark.timeout(300)
@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
async def test_transfers_end_with_all_money_there_after_whichever_step_their_process_is_killed(
    engine: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    url = f"sqlite:///{tmp_path}/wallet.db"
    if engine == "postgresql":
        server: PostgresServer = request.getfixturevalue("postgres")
        url = f"{server.url}&schema={server.new_schema()}"
    async with node(url, "n1") as client, node(url, "n2") as other:
        for steps in count(1):
            async with node(url, MORTAL, dies_after=steps) as mortal:
                new_id = await ids_served_by_mortal(url, f"{steps}")
                # With a payee that has no room left, what the payer has done is undone.
                kinds = [(way, had) for way in ("tcc", "saga") for had in ("10.00", "999990.00")]
                pairs = [(new_id("wallet"), new_id("wallet")) for _ in kinds]
                for (payer, payee), (_, had) in zip(pairs, kinds, strict=True):
                    await client.deposit("d", payer, "100.00")
                    await client.deposit("d", payee, had)
                answers = await asyncio.gather(
                    *(
                        client.transfer(new_id("wallet-transfer"), payer, payee, "30.00", way=way)
                        for (payer, payee), (way, _) in zip(pairs, kinds, strict=True)
                    )
                )
                has_died = not mortal.process.is_alive()
            assert [answer.status for answer in answers] == [200, 409, 200, 409]
            balances = [(await other.balance(payer), await other.balance(payee)) for payer, payee in pairs]
            assert balances == [("70.00", "40.00"), ("100.00", "999990.00")] * 2
            audit = (await other.get("/audit")).body
            assert (audit["in_transfers"], audit["missing"]) == ("0.00", "0.00")
            if not has_died:
                break
        assert steps > STEPS
