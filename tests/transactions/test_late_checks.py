"""Generated runs of ``transact`` over the late, lost and resent hops of ``late_links``, with shared holds.

The serializability checker judges them. Each safeguard of a reader is turned off once, to see that it notices.
"""

import asyncio
import random
from contextlib import suppress
from unittest.mock import patch

import pytest

from actorkit.errors import CallError
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.records import GUARD, Refused
from actorkit.testing import ActorSystems
from actorkit.testing.checkers import Recorder, check_serializable, read_contents
from actorkit.testing.faulty_journal import FaultyJournal, Spoil
from actorkit.testing.recorded_transact import RecordedTransact
from actorkit.transactions.holds import Holds
from actorkit.transactions.hops import Verdict
from actorkit.transactions.promises import committed
from actorkit.transactions.reader import Reader
from actorkit.transactions.verifying import verify_journal
from tests.simulation.accounts import Account, AccountModel, level_out
from tests.support.waiting import until
from tests.transactions.bank import Wallet, meanwhile
from tests.transactions.late_links import FAULTS, Network, SlowJournal

pytestmark = pytest.mark.thorough

IDS = list("abcd")


class Deciders:
    def __init__(self, system, chance):
        self.system = system
        self.chance = chance
        self.network = Network(system, chance, [f"account/{id}" for id in IDS])
        self.recorder = Recorder()
        self.results = {}

    async def client(self, name):
        chance = self.chance
        for number in range(8):
            tag = f"{name}-{number}"
            ids = chance.sample(IDS, chance.choice([2, 2, 3, 4]))
            written = chance.choice([1, 1, 2])
            read = ids[written:] + ids[: chance.randrange(2)]
            key = chance.choice([None, None, tag])
            deciding = asyncio.ensure_future(self.ask(tag, read, ids[:written], key))
            # A late hop does harm if its read is overwritten, and somebody then sees that it has not written yet.
            await asyncio.wait([deciding], timeout=chance.choice([0.02, 0.05, 30]))
            await self.ask(f"{tag}-write", [], read[:1], None)
            await self.ask(f"{tag}-look", [], ids[:1], None)
            while self.network.stalled:
                self.network.stalled.pop()()
            await deciding

    async def ask(self, tag, read, moved, key):
        """With a key, ask until there is a result, and then again."""
        loop = asyncio.get_running_loop()
        anchor = self.system.get(Account, self.chance.choice(IDS))
        for _ in range(4 if key else 1):
            recorded = RecordedTransact(self.system, self.recorder, tag, lambda: int(loop.time() * 1e6))
            options = {"idempotency_key": key, "anchor": anchor, "deadline_s": self.chance.choice([1, 5, 30])}
            with suppress(CallError):
                result = await recorded.run(level_out, (tag, read, moved), **options)
                is_repeated = tag in self.results
                assert self.results.setdefault(tag, result) == result
                if is_repeated:
                    return


async def play(systems):
    chance = random.Random(systems.seed)
    journal = SlowJournal(chance)
    system = await systems(Account, journal=journal, shards=chance.choice([2, 8, 8]))
    deciders = Deciders(system, chance)
    journal.inner.on_append = lambda _: chance.choice(FAULTS) if chance.random() < 0.05 else None
    await asyncio.gather(*(deciders.client(f"client-{n}") for n in range(chance.choice([1, 2, 3]))))
    links = deciders.network.links.values()
    await until(lambda: system.region.memory.all_idle and not any(each.unanswered for each in links), within_s=300)
    await until(lambda: not system.region.services.provided(Holds).readers, within_s=300)
    for id in IDS:
        await system.get(Account, id).look("last")
    store = journal.inner.inner
    verified = await verify_journal(store, lambda *_: None)
    violations = check_serializable(await read_contents(store), deciders.recorder.history(), AccountModel())
    return [*verified.survey.faults, *violations]


def findings(seed):
    systems = ActorSystems(seed)
    return systems.run(play(systems))


@pytest.mark.long_cases("3", "4", "5")
@pytest.mark.verifies("P24")
@pytest.mark.parametrize("seed", range(6))
def test_transact_is_strictly_serializable_and_a_key_gives_one_result(seed):
    assert findings(seed) == []


@pytest.mark.long
@pytest.mark.parametrize("number", range(500))
def test_with_fresh_seeds(sim_seed, number):
    assert findings(1000 * sim_seed + number) == []


def commits_on_a_lost_write():
    """A price changes after it was read. It changes back just before the check, but that write is never stored."""
    systems = ActorSystems()

    async def play():
        journal = FaultyJournal(MemoryJournal())
        system = await systems(Wallet, journal=journal, shards=8)
        prices, shop = system.get(Wallet, "prices"), system.get(Wallet, "shop")
        await system.atomically(prices.deposit(1), shop.deposit(0))
        lost = []

        async def charge(tx):
            price = await tx.get(Wallet, "prices").balance()
            if not lost:
                await meanwhile(prices.deposit(1))
                journal.faults.append(Spoil(lambda append: append.stream.endswith("prices"), Refused("injected")))
                lost.append(asyncio.create_task(meanwhile(prices.withdraw(1))))
                await asyncio.sleep(0)
            tx.add(tx.get(Wallet, "shop").deposit(price))

        await system.transact(charge)
        assert isinstance(lost[0].exception(), CallError)
        return await shop.balance() != await prices.balance()

    return systems.run(play())


def test_a_check_sees_only_stored_events():
    assert not commits_on_a_lost_write()
    with patch.object(Reader, "_awaits_appends", lambda _: False):
        assert commits_on_a_lost_write()


def without_guards(promises, *args):
    return committed([each for each in promises if each.body != GUARD], *args)


def release_at_once(self, doubt):
    self._abort(Verdict(error=doubt, try_again=True))


def send_on_as_new(self, *args, send_on=Reader._send_on):
    send_on(self, *args)
    self._onward.attempt = 1


def hide_doubt(self, verdict, abort=Reader._abort):
    attempt = self._call.attempt
    self._call.attempt = 1
    abort(self, verdict)
    self._call.attempt = attempt


SAFEGUARDS = {
    "a writer waits": ("actorkit.transactions.holds._Readers.holds_back", lambda *_: False),
    "the store checks a guard": ("actorkit.transactions.participant.committed", without_guards),
    "a doubt raises the epoch": ("actorkit.transactions.reader.Reader._outdate_guard", release_at_once),
    "a resent hop stays resent": ("actorkit.transactions.reader.Reader._send_on", send_on_as_new),
    "a resent hop that fails is in doubt": ("actorkit.transactions.reader.Reader._abort", hide_doubt),
}


@pytest.mark.slow
@pytest.mark.mutation
@pytest.mark.verifies("P8")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", SAFEGUARDS, ids=lambda name: name.replace(" ", "-"))
def test_without_a_safeguard_of_readers_its_violation_is_found(name):
    with patch(*SAFEGUARDS[name]):
        seed = next((seed for seed in range(300) if findings(seed)), None)
    assert seed is not None
    assert findings(seed) == []
