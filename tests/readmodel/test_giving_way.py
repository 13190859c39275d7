"""A fill leaves a serving node's time to its calls."""

import asyncio
import selectors
from types import SimpleNamespace

import pytest

from actorkit.readmodel.replaying.catching_up import CatchingUp, Goal

pytestmark = pytest.mark.thorough

PAGES = 20
PAGE_TURNS = 100


class Turns(selectors.SelectSelector):
    """Virtual time, in which each turn of the event loop lasts at least ``turn_s``."""

    def __init__(self, turn_s):
        super().__init__()
        self.turn_s = turn_s
        self.now_s = 0.0

    def select(self, timeout=None):
        self.now_s += max(self.turn_s, timeout)
        return []


def turns_of_a_fill(turn_s, *, is_serving=True):
    """Return how long a fill lasts, in turns."""
    turns = Turns(turn_s)

    class Loop(asyncio.SelectorEventLoop):
        def time(self):
            return turns.now_s

    async def read_together(streams):
        for _ in range(PAGE_TURNS):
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
    assert turns_of_a_fill(0.01, is_serving=False) < 1.1 * PAGES * PAGE_TURNS


def test_an_idle_node_fills_almost_without_a_pause():
    assert turns_of_a_fill(0.0002) < 1.1 * PAGES * PAGE_TURNS


def test_a_busy_node_gives_a_fill_a_fifth_of_its_time():
    assert 4.5 * PAGES * PAGE_TURNS < turns_of_a_fill(0.01) < 5.5 * PAGES * PAGE_TURNS


def test_an_overloaded_node_still_makes_progress():
    assert turns_of_a_fill(1.0) < 1.1 * PAGES * PAGE_TURNS
