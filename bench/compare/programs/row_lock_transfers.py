"""Row locks with asyncpg: one SQL function records the idempotency key and changes the balances, in one round trip."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg

from bench.compare.programs.bank import ALL, FEES, OPENING_CENTS, Bank, serve_bank
from bench.compare.programs.one_statement import no_reset

CONNECTIONS = 32
TABLES = f"""
CREATE TABLE account(id text PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0)) WITH (fillfactor = 50);
CREATE TABLE transfer(
    key text PRIMARY KEY, payer text NOT NULL, payee text NOT NULL, cents bigint NOT NULL, fee bigint NOT NULL);
CREATE FUNCTION pay(key text, payer text, payee text, cents bigint, fee bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO transfer VALUES (key, payer, payee, cents, fee) ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN RETURN; END IF;
    -- One order prevents deadlocks. The busy account comes last, so that it is locked as briefly as possible.
    IF payer < payee THEN
        UPDATE account SET balance = balance - cents - fee WHERE id = payer;
        UPDATE account SET balance = balance + cents WHERE id = payee;
    ELSE
        UPDATE account SET balance = balance + cents WHERE id = payee;
        UPDATE account SET balance = balance - cents - fee WHERE id = payer;
    END IF;
    IF fee > 0 THEN
        UPDATE account SET balance = balance + fee WHERE id = '{FEES}';
    END IF;
END $$;
"""


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Bank]:
    async with asyncpg.create_pool(database, min_size=CONNECTIONS, max_size=CONNECTIONS, reset=no_reset) as pool:

        async def open_accounts() -> None:
            await pool.execute(TABLES)
            await pool.execute("INSERT INTO account SELECT unnest($1::text[]), $2", ALL, OPENING_CENTS)
            await pool.execute("ANALYZE account")

        async def transfer(key: str, payer: str, payee: str, cents: int, fee: int) -> None:
            await pool.execute("SELECT pay($1, $2, $3, $4, $5)", key, payer, payee, cents, fee)

        async def balances() -> dict[str, int]:
            return dict(await pool.fetch("SELECT id, balance FROM account"))

        yield Bank(open_accounts, transfer, balances, asyncpg.CheckViolationError, ["asyncpg"])


if __name__ == "__main__":
    serve_bank(start)
