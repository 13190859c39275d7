"""One small application, for each library and database."""

from collections.abc import AsyncIterator, Iterator

from sqlalchemy import Engine, NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from actorkit import ActorSystem, Rejected, Retry, Run, Workers, dependency, inject, step, workflow
from actorkit.clock import SystemClock
from actorkit.sql import AsyncTransaction, Transaction
from tests.support.waiting import until


class Base(DeclarativeBase):
    pass


class Payment(Base):
    __tablename__ = "payments"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


class Shop:
    """A database, and a script for the steps that write to it."""

    def __init__(self, url, is_async=False):
        self.url, self.is_async, self.options = url, is_async, {}
        self.admin = create_engine(url, poolclass=NullPool)
        Base.metadata.create_all(self.admin)
        self.script = []
        """Each call of a step takes the first function, and calls it with its session after inserting a payment."""
        self.calls = 0
        self.loses_ack = False

    def sql(self, statement):
        with self.admin.begin() as connection:
            result = connection.execute(text(statement))
            return result.scalars().all() if result.returns_rows else None

    @property
    def payments(self):
        return self.sql("SELECT cents FROM payments ORDER BY id")

    def pay(self, session, cents):
        self.calls += 1
        session.add(Payment(cents=cents))
        session.flush()
        session.connection().info["has_paid"] = True
        return (self.script.pop(0)(session) if self.script else None) or cents

    def watch(self, engine):
        commit = engine.dialect.do_commit

        def do_commit(connection):
            commit(connection)
            if connection.info.pop("has_paid", False) and self.loses_ack:
                raise ConnectionResetError("the commit was not acknowledged")

        engine.dialect.do_commit = do_commit

    def system(self, journal="memory://", **options):
        return ActorSystem(journal, operations="", shards=2, dependencies=[the_shop.override(self)], **options)

    def step(self, kind="plain"):
        return STEPS[kind][self.is_async]


@dependency
def the_shop() -> Shop:
    raise NotImplementedError


@dependency
def engine(shop: Shop = inject(the_shop)) -> Iterator[Engine]:
    made = create_engine(shop.url, **shop.options)
    shop.watch(made)
    yield made
    made.dispose()


@dependency
async def async_engine(shop: Shop = inject(the_shop)) -> AsyncIterator[AsyncEngine]:
    made = create_async_engine(shop.url.replace("psycopg", "asyncpg").replace("pysqlite", "aiosqlite"), **shop.options)
    shop.watch(made.sync_engine)
    yield made
    await made.dispose()


db, async_db = Transaction(engine), AsyncTransaction(async_engine)


def declare(kind, **options):
    @step(name=f"sql_{kind}", **options)
    def blocking(cents: int, session: Session = inject(db), shop: Shop = inject(the_shop)) -> int:
        return shop.pay(session, cents)

    @step(name=f"sql_async_{kind}", **options)
    async def awaiting(cents: int, session: AsyncSession = inject(async_db), shop: Shop = inject(the_shop)) -> int:
        return await session.run_sync(shop.pay, cents)

    return blocking, awaiting


STEPS = {
    "plain": declare("plain"),
    "single": declare("single", attempts=1),
    "final": declare("final", retry=Retry(final=(OSError,))),
    "holding": declare("holding", attempts=1, hold=True),
    "pooled": declare("pooled", attempts=1, on=Workers("sql-pool")),
}


@workflow
async def sql_saga(run: Run, kind: str, is_async: bool) -> None:
    await run.do(STEPS[kind][is_async](5), undo=STEPS["plain"][is_async](-5))
    raise Rejected("sold out")


def raises(error):
    def act(_):
        raise error

    return act


async def held(run):
    """Wait until the run is held, and return why."""

    async def is_held():
        return (await run.status()).phase == "held"

    await until(is_held)
    return (await run.status()).why


class Later(SystemClock):
    def __init__(self, days):
        self.days = days

    def wall_us(self):
        return super().wall_us() + self.days * 86_400_000_000
