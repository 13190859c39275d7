"""A validator runs once on every path of a value, and a retry is recognized although a validator salts."""

import html
import itertools
from dataclasses import dataclass
from datetime import timedelta
from typing import Annotated, TypedDict

import httpx
import msgspec
import pytest
from pydantic import AfterValidator, BaseModel, PositiveInt
from sqlalchemy.orm import Session

from actorkit import (
    ActorSystem,
    Event,
    PersistentActor,
    Rejected,
    Request,
    Run,
    ShardedActor,
    State,
    SystemSettings,
    Worker,
    Workers,
    applies,
    command,
    field,
    inject,
    query,
    step,
    workflow,
)
from actorkit.errors import ActorFailed, IdempotencyKeyReused
from actorkit.http import Allow, Api
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.messages import posted_call
from actorkit.persistence.settings import PersistenceSettings
from tests.sql.kit import Shop, db
from tests.support.waiting import until

RAW = "R & D"
ONCE = "R &amp; D"
SEEN = []
SALTS = itertools.count()


def escape(text):
    SEEN.append(text)
    return html.escape(text)


Escaped = Annotated[str, AfterValidator(escape)]
Salted = Annotated[str, AfterValidator(lambda text: f"{next(SALTS)}:{text}")]


@pytest.fixture(autouse=True)
def nothing_seen():
    SEEN.clear()


@dataclass
class Remark:
    text: Escaped


class Caption(msgspec.Struct, frozen=True):
    text: Escaped


class Label(TypedDict):
    text: Escaped


class Login(BaseModel):
    password: Salted


class Remarked(Event):
    remarks: list[Remark]
    caption: Caption | None = None
    label: Label | None = None


class Titled(Event):
    title: Escaped


class Board(State):
    remarks: list[Remark] = field(default_factory=list)
    title: str = ""

    @applies(Remarked)
    def remarked(self, event: Remarked) -> None:
        self.remarks += event.remarks

    @applies(Titled)
    def titled(self, event: Titled) -> None:
        self.title = event.title


class Pinboard(PersistentActor[Board, Remarked | Titled]):
    @command
    def pin(self, remark: Remark, caption: Caption | None = None, label: Label | None = None) -> Remark:
        self.emit(Remarked([remark], caption, label))
        return self.state.remarks[-1]

    @command
    def entitle(self, title: str) -> str:
        self.emit(Titled(title))
        return self.state.title

    @command
    def record(self, event: Titled) -> str:
        self.emit(event)
        return self.state.title

    @command
    def forward(self, to: str) -> None:
        self.send(self.get(Pinboard, to).pin(self.state.remarks[0]))
        self.remind("again", self.pin(self.state.remarks[0]), after=timedelta(0))

    @command
    def register(self, password: Salted = "", login: Login | None = None) -> int:
        self.emit(Remarked([]))
        return self.version

    @query
    def remarks(self) -> list[Remark]:
        return self.state.remarks


class Loudspeaker(ShardedActor):
    @command
    async def announce(self, remark: Remark) -> Remark:
        return remark

    @command
    async def count(self, number: int) -> PositiveInt:
        return number

    @query
    async def show(self, number: int) -> PositiveInt:
        return number


async def test_an_event_is_validated_when_it_is_emitted_or_passed(actor_system):
    board = (await actor_system(Pinboard)).get(Pinboard, "a")
    assert await board.entitle(RAW) == ONCE
    assert await board.record(Titled(RAW)) == ONCE
    assert SEEN == [RAW, RAW]


async def test_a_record_is_validated_once_on_its_way_through_a_cluster(simulated_cluster):
    cluster = await simulated_cluster(Pinboard, Loudspeaker, nodes=3)
    for number in range(6):
        SEEN.clear()
        board = cluster.get(Pinboard, f"a{number}")
        other = cluster.get(Pinboard, f"b{number}")
        reply = await board.pin(Remark(RAW), Caption(RAW), Label(text=RAW))
        reply = await cluster.get(Loudspeaker, f"a{number}").announce(reply)
        assert reply == Remark(ONCE)
        await board.forward(f"b{number}")
        await until(other.remarks)
        await other.pin((await other.remarks())[0])
        assert await other.remarks() == [Remark(ONCE)] * 2
        assert SEEN == [RAW] * 3


@pytest.mark.parametrize("snapshot_every_events", [0, 1])
async def test_a_stored_record_is_not_validated_after_a_restart(actor_system, snapshot_every_events):
    settings = SystemSettings(persistence=PersistenceSettings(snapshot_every_events=snapshot_every_events))
    system = await actor_system(Pinboard, settings=settings)
    await system.get(Pinboard, "a").pin(Remark(RAW))
    await until(lambda: system.snapshots.saved >= snapshot_every_events)
    await system.stop()
    system = await actor_system(Pinboard, settings=settings, journal=system.store)
    await system.get(Pinboard, "a").forward("b")
    await until(system.get(Pinboard, "b").remarks)
    assert await system.get(Pinboard, "b").remarks() == [Remark(ONCE)]
    assert SEEN == [RAW]


async def test_a_transaction_validates_once(actor_system):
    system = await actor_system(Pinboard)
    replies = await system.atomically(*(system.get(Pinboard, id).pin(Remark(RAW)) for id in "ab"))
    assert replies == (Remark(ONCE), Remark(ONCE))
    assert SEEN == [RAW, RAW]


def test_a_row_of_the_inbox_is_validated_once():
    handler, args = posted_call(entity_type_of(Pinboard), "pin", '{"remark": {"text": "R & D"}}')
    assert handler.signature.decode_sent(handler.signature.encode_sent(args), b"")[0] == Remark(ONCE)
    assert SEEN == [RAW]


async def test_a_sharded_command_checks_its_reply_and_a_query_does_not(actor_system):
    speaker = (await actor_system(Loudspeaker)).get(Loudspeaker, "a")
    assert await speaker.show(-1) == -1
    with pytest.raises(ActorFailed, match="greater than 0"):
        await speaker.count(-1)


@step
async def draft_title() -> Escaped:
    return RAW


@step(on=Workers("once-pool"))
async def draft_title_on_a_worker() -> Escaped:
    return RAW


@step
def draft_title_in_sql(session: Session = inject(db)) -> Escaped:
    return RAW


@step(on=Workers("once-pool"))
def draft_title_in_sql_on_a_worker(session: Session = inject(db)) -> Escaped:
    return RAW


@pytest.mark.parametrize(
    "job",
    [draft_title, draft_title_on_a_worker, draft_title_in_sql, draft_title_in_sql_on_a_worker],
    ids=lambda job: job.name,
)
async def test_the_result_of_a_job_is_validated_once(job, tmp_path):
    shop = Shop(f"sqlite+pysqlite:///{tmp_path}/shop.db")
    async with shop.system() as system, Worker(system, {"once-pool": 1}):
        assert await system.get(job, "j")() == ONCE
    assert SEEN == [RAW]


@step
async def proofread(remark: Remark) -> Remark:
    return remark


@dataclass
class Amend(Request[Remark]):
    remark: Remark
    password: Salted = ""


@dataclass
class Unlock:
    password: Salted


@workflow(name="once.edit")
async def edit(run: Run, remark: Remark, password: Salted = "") -> list[Remark]:
    first = await run.get(Pinboard, "a").pin(await proofread(remark))
    async with run.receive(Amend) as request:
        request.reply(request.value.remark)
    await run.wait(Unlock)
    return [first, request.value.remark, await run.wait(Remark)]


def client_of(system):
    api = Api(
        system,
        entities={Pinboard: [Pinboard.pin, Pinboard.register]},
        workflows={edit: [Amend, Unlock, Remark]},
        authorize=lambda call: Allow("ann"),
    )
    return httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://shop")


async def test_a_run_validates_each_value_once_and_recognizes_retries(actor_system):
    run = (await actor_system(Pinboard)).get(edit, "r")
    await run.start(Remark(RAW), "secret")
    assert await run.ask(Amend(Remark(RAW), "secret"), idempotency_key="a") == Remark(ONCE)
    await run.signal.options(idempotency_key="u")(Unlock("secret"))
    await run.signal(Remark(RAW))
    assert await run.result() == [Remark(ONCE)] * 3
    assert SEEN == [RAW] * 3

    assert await run.start(Remark(RAW), "secret")
    assert await run.ask(Amend(Remark(RAW), "secret"), idempotency_key="a") == Remark(ONCE)
    await run.signal.options(idempotency_key="u")(Unlock("secret"))
    with pytest.raises(Rejected, match="other arguments"):
        await run.start(Remark(RAW), "another")
    with pytest.raises(IdempotencyKeyReused):
        await run.signal.options(idempotency_key="u")(Unlock("another"))


async def test_a_replacement_and_a_signal_with_a_start_recognize_retries(actor_system):
    run = (await actor_system(Pinboard)).get(edit, "r")
    for _ in range(2):
        await run.signal.options(idempotency_key="u")(Unlock("secret"), start=run.start(Remark(RAW), "secret"))
    for _ in range(2):
        await run.replace.options(idempotency_key="r")(Remark(RAW), "new")
        assert not await run.start(Remark(RAW), "new")
    with pytest.raises(IdempotencyKeyReused):
        await run.replace.options(idempotency_key="r")(Remark(RAW), "another")


async def test_requests_are_validated_once_and_their_retries_are_recognized():
    raw = {"text": RAW}
    requests = [
        ("/pinboard/b/pin", {"remark": raw}),
        ("/pinboard/b/register", {"password": "secret"}),
        ("/pinboard/b/register", {"login": {"password": "secret"}}),
        ("/once.edit/r/start", {"remark": raw, "password": "secret"}),
        ("/once.edit/r/amend", {"remark": raw, "password": "secret"}),
        ("/once.edit/r/unlock", {"password": "secret"}),
        ("/once.edit/r/remark", raw),
    ]
    async with ActorSystem("memory://", shards=1, operations="") as system, client_of(system) as http:
        await until(lambda: system.ready is None)

        async def post_all():
            answers = []
            for key, (path, body) in enumerate(requests):
                answer = await http.post(path, json=body, headers={"Idempotency-Key": str(key)})
                assert answer.status_code == 200, answer.text
                if not path.endswith("start"):
                    answers.append(answer.json())
            return answers

        first = await post_all()
        assert (await http.get("/once.edit/r/result")).json() == [{"text": ONCE}] * 3
        assert SEEN == [RAW] * 4
        assert await post_all() == first
        other = await http.post("/pinboard/b/register", json={"password": "another"}, headers={"Idempotency-Key": "1"})
        assert other.status_code == 422


async def test_a_key_covers_the_given_arguments_on_any_node_and_after_a_crash(simulated_cluster):
    cluster = await simulated_cluster(Pinboard, nodes=3)

    async def register_all(password):
        for number in range(8):
            register = cluster.get(Pinboard, f"a{number}").register.options(idempotency_key="k")
            assert await cluster.surely(lambda register=register: register(password)) == 1

    await register_all("secret")
    await register_all("secret")
    cluster.crash("node-2")
    await register_all("secret")
    with pytest.raises(IdempotencyKeyReused):
        await register_all("another")


async def test_the_key_of_a_transaction_covers_the_given_arguments(actor_system):
    system = await actor_system(Pinboard)

    def register(password):
        return system.atomically(*(system.get(Pinboard, id).register(password) for id in "ab"), idempotency_key="k")

    assert await register("secret") == (1, 1)
    assert await register("secret") == (1, 1)
    with pytest.raises(IdempotencyKeyReused):
        await register("another")
