"""The synchronous client, beside a node that runs on another thread."""

import asyncio
import errno
import signal
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial

import pytest

import actorkit
from actorkit import (
    ActorSystem,
    Client,
    Event,
    PersistentActor,
    Presence,
    Rejected,
    Run,
    State,
    Unavailable,
    applies,
    command,
    published,
    query,
    workflow,
)
from actorkit._base.write_tokens import Scope
from actorkit.errors import ConfigurationError
from tests.support.waiting import block_until


class Punched(Event):
    pass


class Punches(State):
    count: int = 0

    @applies(Punched)
    def punched(self, event: Punched) -> None:
        self.count += 1


class ClientCard(PersistentActor[Punches, Punched]):
    @command
    def punch(self, allowed: bool = True) -> int:
        if not allowed:
            raise Rejected("Not allowed.")
        self.emit(Punched())
        return self.state.count

    @query
    def count(self) -> int:
        return self.state.count

    @published
    def shown(self) -> int | None:
        return self.state.count


@workflow
async def client_greeting(run: Run, name: str) -> str:
    run.publish("waiting")
    return f"{await run.wait(str)} {name}"


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    server = request.getfixturevalue("postgres")
    return f"{server.url}&schema={server.new_schema()}"


@pytest.fixture
def node(url):
    with Client(lambda: ActorSystem(url, shards=4)) as node:
        node.run(lambda system: system.served())
        yield node


@pytest.fixture
def client(url, node):
    with Client(url) as client:
        yield client


def clients_of(node):
    return node.run(lambda system: [member for member in system.members if member.client])


def test_commands_queries_rejections_and_context_from_many_threads(client):
    card = client.get(ClientCard, "c")
    with ThreadPoolExecutor(8) as threads:
        assert sorted(threads.map(lambda _: client(card.punch()), range(40))) == list(range(1, 41))
    with pytest.raises(Rejected):
        client(card.punch(False))
    with actorkit.context(user="ann"):
        client(card.punch())
    assert next(client.events(ClientCard, "c", after=40)).context == {"user": "ann"}
    assert client.run(lambda system: system.state_at(ClientCard, "c", version=2)).state.count == 2


def test_a_run_continues_after_a_timeout_and_can_be_streamed(client):
    run = client.get(client_greeting, "r")
    client(run.start("Ann"))
    with pytest.raises(TimeoutError):
        client(run.result(), timeout_s=0.05)
    parts = client.each(run.parts())
    assert next(parts).value == "waiting"
    client(run.signal("Hello"))
    assert list(parts) == []
    assert client(run("Ann")) == "Hello Ann"


@pytest.mark.thorough
def test_a_stream_times_out_and_frees_its_subscription(client):
    with pytest.raises(TimeoutError):
        next(client.events(ClientCard, "quiet", timeout_s=0.5))
    block_until(lambda: not client.run(lambda system: system._event_feeds._feeds))


def test_a_client_owns_nothing_keeps_no_read_model_and_ignores_other_clients(url, node, client):
    with Client(url) as other, Client(url, read_model=True) as reader:
        for each in (client, other, reader):
            each(each.get(ClientCard, "c").punch())
        block_until(lambda: client.run(lambda system: (len(system.members), system.ready)) == (4, None))
        assert len({shard.owner for shard in client.run(lambda system: system.shards())}) == 1
        other_address = other.run(lambda system: system.clustering.remoting.address)
        assert client.run(lambda system: system.clustering.remoting.connected(other_address)) is None
        with pytest.raises(ConfigurationError, match="read_model=True"):
            client.run(lambda system: system.view(ClientCard.shown))
        block_until(
            lambda: (
                reader.run(lambda system: [e.value for e in system.view(ClientCard.shown).find().entries.values()])
                == [3]
            )
        )
        assert client.run(lambda system: system.read_model.replicator.catalog.uncovered) == 4


@pytest.mark.thorough
def test_an_idle_client_disconnects_and_its_references_stay_valid(url, node):
    with Client(url, idle_s=0.2) as client:
        card = client.get(ClientCard, "c")
        assert client(card.punch()) == 1
        block_until(lambda: not clients_of(node))
        assert client(card.punch()) == 2
        client(client.get(client_greeting, "r").start("Ann"))
        with pytest.raises(TimeoutError):  # A client that waits is not idle.
            client(client.get(client_greeting, "r").result(), timeout_s=0.6)


def test_closing_wakes_a_waiting_thread_and_leaves_no_thread_behind(client):
    run, began = client.get(client_greeting, "r"), threading.Event()

    async def wait(system):
        await run.start("Ann")
        began.set()
        await run.result()

    session = client.run(lambda system: threading.current_thread())
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(client.run, wait)
        assert began.wait(60)
        client.close()
        assert isinstance(waiting.exception(60), ConnectionError)
    assert not session.is_alive()
    client(run.signal("Hi"))
    assert client(run.result()) == "Hi Ann"


def test_a_stream_that_closing_cuts_short_does_not_look_complete(client):
    with ThreadPoolExecutor(1) as threads:
        following = threads.submit(list, client.events(ClientCard, "quiet"))
        block_until(lambda: client.run(lambda system: system._event_feeds._feeds))
        client.close()
        assert isinstance(following.exception(60), ConnectionError)


@pytest.mark.thorough
def test_without_a_node_the_error_says_so(tmp_path):
    with Client(f"sqlite:///{tmp_path}/journal.db") as client, pytest.raises(Unavailable, match="owns"):
        client(client.get(ClientCard, "c").count.options(deadline_s=1)())


def test_a_failed_start_is_tried_again_by_the_next_call(tmp_path):
    (tmp_path / "journal.db").mkdir()
    with Client(lambda: ActorSystem(f"sqlite:///{tmp_path}/journal.db", shards=2)) as client:
        with pytest.raises(actorkit.ActorkitError):
            client(client.get(ClientCard, "c").punch())
        (tmp_path / "journal.db").rmdir()
        assert client(client.get(ClientCard, "c").punch()) == 1


def test_a_loop_that_cannot_start_fails_the_call_and_not_the_next(monkeypatch):
    def without_descriptors():
        raise OSError(errno.EMFILE, "Too many open files")

    with Client(lambda: ActorSystem()) as client:
        with monkeypatch.context() as patch:
            patch.setattr("actorkit._node.client.sessions._new_loop", without_descriptors)
            with pytest.raises(OSError, match="open files"):
                client(client.get(ClientCard, "c").punch(), timeout_s=30)
        assert client(client.get(ClientCard, "c").punch()) == 1


class Interrupted(BaseException):
    """Stands for ``KeyboardInterrupt``, which would end pytest."""


def test_a_signal_that_does_not_interrupt_the_wait_still_ends_the_call():
    """The signal goes to the loop's thread. One that arrives just before the caller blocks has the same effect."""
    handled, was_in_time = threading.Event(), Future()

    def handle(*_):
        handled.set()
        raise Interrupted

    def is_blocked():
        return sys._current_frames()[threading.main_thread().ident].f_code is threading.Condition.wait.__code__

    def send(system):
        block_until(is_blocked)
        signal.raise_signal(signal.SIGUSR1)
        was_in_time.set_result(handled.wait(30))

    before = signal.signal(signal.SIGUSR1, handle)
    try:
        with Client(lambda: ActorSystem()) as client, pytest.raises(Interrupted):
            client.run(send)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert was_in_time.result(60)


def test_an_interrupt_while_a_call_is_submitted_cancels_the_call(monkeypatch):
    task, submit = Future(), asyncio.run_coroutine_threadsafe

    async def wait(system):
        task.set_result(asyncio.current_task())
        await asyncio.Event().wait()

    def submit_and_interrupt(work, loop):
        submit(work, loop)
        task.result(60)
        raise Interrupted

    monkeypatch.setattr(asyncio, "run_coroutine_threadsafe", submit_and_interrupt)
    with Client(lambda: ActorSystem()) as client:
        with pytest.raises(Interrupted):
            client.run(wait)
        block_until(task.result().cancelled)


async def test_mistakes_are_errors_and_not_hangs():
    client, other = Client(lambda: ActorSystem()), Client(lambda: ActorSystem())
    card = client.get(ClientCard, "c")
    with pytest.raises(RuntimeError, match="to_thread"):
        client(card.punch())
    with pytest.raises(RuntimeError, match=r"client\(pool"):
        await card.punch()
    with pytest.raises(RuntimeError, match="that client"):
        await asyncio.to_thread(other, card.punch())
    with pytest.raises(TypeError):
        client(card.punch)
    assert await asyncio.to_thread(client, card.punch()) == 1
    for each in (client, other):
        await asyncio.to_thread(each.close)


def test_a_token_covers_the_calls_of_a_client_from_any_thread(url, node, client):
    cards = [client.get(ClientCard, id) for id in "abcd"]

    async def shown(token, system):
        view = system.view(ClientCard.shown)
        await view.caught_up(token, deadline_s=60)
        return {id: entry.value for id, entry in view.items().items()}

    with Client(url, read_model=True) as reader, ThreadPoolExecutor(1) as threads:
        for count in (1, 2, 3):
            with actorkit.writes() as written:
                client(cards[0].punch())
                client.atomically(cards[1].punch(), cards[2].punch())
                threads.submit(copy_context().run, client, cards[3].punch()).result()
            assert reader.run(partial(shown, written.token)) == dict.fromkeys("abcd", count)
    scope = Scope(written.token, ["ClientCard"], 4)
    assert [id for id in "abcde" if scope.covers(f"ClientCard/{id}")] == list("abcd")


@pytest.mark.long_cases("postgres*")
def test_the_first_read_of_each_connection_is_complete_and_an_earlier_view_is_refused(url, node):
    vans = Presence("vans", int)
    node(node.get(ClientCard, "a").punch())
    node.run(lambda system: vans.set(system, "a", 1, ttl_s=600))
    reader = Client(url, read_model=True)
    for source in [ClientCard.shown, vans]:
        with reader:
            view = reader.run(partial(ActorSystem.view, published=source))
            assert len(view) == 1
        with pytest.raises(Unavailable):
            view.get("a")


@pytest.mark.thorough
@pytest.mark.long_cases("postgres*")
def test_a_script_that_stops_at_once_still_removes_a_presence_entry(url, node):
    vans = Presence("vans", int)

    async def script():
        async with ActorSystem(url, owns=False) as system:
            vans.remove(system, "b")

    node.run(lambda system: [vans.set(system, key, 1, ttl_s=600) for key in "abc"])
    with Client(url, read_model=True) as client:
        client.run(lambda system: vans.remove(system, "a"))
    asyncio.run(script())
    assert node.run(lambda system: list(system.view(vans).items())) == ["c"]
