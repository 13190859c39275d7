"""``Client.close`` with a second caller, and after Ctrl-C."""

import asyncio
import signal
import threading

import pytest

from actorkit import ActorSystem, Client
from actorkit.journal.memory import MemoryJournal


class SlowToClose(MemoryJournal):
    """Calls ``on_close`` on the client's thread, and then waits until it may close."""

    def __init__(self):
        super().__init__()
        self.on_close = None
        self.may_close = threading.Event()

    async def close(self):
        self.on_close()
        await asyncio.to_thread(self.may_close.wait, 100)
        await super().close()


@pytest.fixture
def journal():
    journal = SlowToClose()
    before = signal.getsignal(signal.SIGUSR1)
    yield journal
    journal.may_close.set()
    signal.signal(signal.SIGUSR1, before)


def connected(journal):
    client = Client(lambda: ActorSystem(journal, shards=2))
    return client, client.run(lambda system: system)


def signal_main_thread():
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)


def test_a_signal_handler_can_close_a_client_that_is_closing(journal):
    client, system = connected(journal)
    states = []

    def close_too(*_):
        journal.may_close.set()
        client.close()
        states.append(system.ready)

    signal.signal(signal.SIGUSR1, close_too)
    journal.on_close = signal_main_thread
    client.close()
    assert states == ["it has stopped"]


def test_the_clients_own_thread_can_close_a_client_that_is_closing(journal):
    client, system = connected(journal)
    journal.on_close = client.close
    journal.may_close.set()
    client.close()
    assert system.ready == "it has stopped"


def test_a_close_after_an_interrupted_one_waits_for_the_end(journal):
    client, system = connected(journal)
    signal.signal(signal.SIGUSR1, signal.default_int_handler)
    journal.on_close = signal_main_thread
    with pytest.raises(KeyboardInterrupt):
        client.close()
    journal.may_close.set()
    client.close()
    assert system.ready == "it has stopped"
