"""`?read_only=true`: a journal is read on a standby, by a role that may only SELECT."""

import json

import pytest
import sqlalchemy as sa

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError, JournalUnavailable
from actorkit.projection import Projections, Table, key, on
from examples.wallet.domain import Deposited, Wallet
from tests.processes import wallets  # noqa: F401 - another class named "wallet", which history must not mind
from tests.replication.kit import cli
from tests.replication.pair import sql


class Deposits(Table, entity=Wallet):
    wallet: str = key()
    cents: int = 0

    @on(Deposited)
    def deposited(self, event: Deposited) -> None:
        self.cents += event.cents


def test_a_read_only_url_names_one_server():
    with pytest.raises(ConfigurationError, match="several hosts"):
        ActorSystem("postgresql://127.0.0.1:1,127.0.0.1:2/shop?read_only=true")


@pytest.mark.slow
@pytest.mark.heavy
async def test_history_state_verify_and_projections_work_on_a_standby(pair, tmp_path):
    name = pair.primary.new_schema()
    standby = f"{pair.standby.url.replace('user=postgres', f'user={name}')}&schema={name}"
    url = f"{standby}&read_only=true"
    async with ActorSystem(f"{pair.primary.url}&schema={name}", shards=4, entities=[Wallet]) as primary:
        for cents in (1, 2):
            await primary.get(Wallet, "ann").deposit(cents)
        await sql(
            pair.primary,
            f"CREATE ROLE {name} LOGIN",
            f"GRANT USAGE ON SCHEMA {name} TO {name}",
            f"GRANT SELECT ON ALL TABLES IN SCHEMA {name} TO {name}",
        )
        await pair.replayed()

        history = await cli("history", "wallet/ann", "--json", "--journal", url)
        assert [json.loads(line)["state"]["balance"] for line in history.stdout.splitlines()] == [1, 3]
        assert (await cli("journal", "verify", url)).stdout.startswith("Checked 2 records")
        with pytest.raises(JournalUnavailable, match="standby"):
            await ActorSystem(standby).start()

        async with ActorSystem(url) as reader:
            assert (await reader.state_at(Wallet, "ann", version=1)).state.balance == 1
            assert sum(shard.head for shard in await reader.shards()) == 2
            with pytest.raises(ConfigurationError, match="read_only=true"):
                reader.get(Wallet, "ann")
            assert len(primary.members) == 1

            async with Projections(reader, f"sqlite:///{tmp_path}/reports.db", [Deposits]) as tables:
                await primary.get(Wallet, "ann").deposit(4)
                await pair.replayed()
                await tables.caught_up(Deposits)
        async with Projections(url, f"sqlite:///{tmp_path}/reports.db", [Deposits]) as tables:
            await primary.get(Wallet, "bob").deposit(8)
            await pair.replayed()
            await tables.caught_up(Deposits)
            async with tables.engine.connect() as db:
                assert sorted(await db.execute(sa.select(tables.table(Deposits)))) == [("ann", 7), ("bob", 8)]
