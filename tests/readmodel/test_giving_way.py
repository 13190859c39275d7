"""A fill leaves a serving node's time to its calls."""

import asyncio
import selectors
from types import SimpleNamespace

import pytest

from actorkit.readmodel.catching_up import CatchingUp, Goal

pytestmark = pytest.mark.thorough

PAGES = 100


class Turns(selectors.SelectSelector):
    """Virtual time, in which each turn of the event loop lasts at least ``turn_s``."""

    def __init__(self, turn_s):
        super().__init__()
        self.turn_s = turn_s
        self.now_s = 0.0

    def select(self, timeout=None):
        self.now_s += max(self.turn_s, timeout)
        return []


def turns_of_a_fill(turn_s, *, is_serving):
    """Return how long a fill lasts, in turns. Reading a page takes one."""
    turns = Turns(turn_s)

    class Loop(asyncio.SelectorEventLoop):
        def time(self):
            return turns.now_s

    async def read_together(streams):
        await asyncio.sleep(0)
        return []

    async def scan(type, is_wanted, read):
        for page in range(PAGES):
            await read([f"pool/{page}"])
        return PAGES

    async def fill():
        reader = SimpleNamespace(scan=scan, read_together=read_together)
        catching_up = CatchingUp(reader, shards=1, alone_max=1, fatal=pytest.fail, is_serving=lambda: is_serving)
        reached = asyncio.Event()
        catching_up.read_shard(0, Goal(1, lambda: {"pool/free/": None}, reached.set))
        await reached.wait()
        return turns.now_s / turn_s

    with asyncio.Runner(loop_factory=lambda: Loop(turns)) as runner:
        return runner.run(fill())


def test_a_node_that_does_not_serve_yet_fills_without_a_pause():
    assert turns_of_a_fill(0.01, is_serving=False) < 1.1 * PAGES


@pytest.mark.parametrize("turn_s", [0.0001, 0.01])
def test_the_pauses_of_a_serving_node_are_as_long_as_it_is_busy(turn_s):
    assert 40 * PAGES < turns_of_a_fill(turn_s, is_serving=True) < 60 * PAGES


def test_an_overloaded_node_still_makes_progress():
    assert turns_of_a_fill(1.0, is_serving=True) < 6 * PAGES
