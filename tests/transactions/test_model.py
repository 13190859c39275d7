"""Generated transactions, compared with a dictionary that runs their calls one after another."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorkit import IdempotencyKeyReused, Rejected, Transaction, atomically
from actorkit.testing import ActorSystems
from tests.transactions.bank import NotYet, TooLittle, Wallet

pytestmark = pytest.mark.thorough

NAMES = "abcd"
calls = st.tuples(
    st.sampled_from(NAMES),
    st.sampled_from(["deposit", "deposit", "withdraw", "overdraw", "need", "balance", "close"]),
    st.integers(1, 3),
)
transactions = st.tuples(st.lists(calls, min_size=1, max_size=5).map(tuple), st.sampled_from([None, None, "k1", "k2"]))
"""The calls and the key. A small number repeats an earlier transaction, and ``None`` restarts the node."""


def arguments(method, cents):
    return () if method in ("balance", "close") else (cents,)


class Model:
    def __init__(self):
        self.cents = dict.fromkeys(NAMES, 0)
        self.keys = {}

    def run(self, steps, key):
        asked = [(name, method, arguments(method, cents)) for name, method, cents in steps]
        for name, _, _ in steps:
            if key and (name, key) in self.keys:
                first, result = self.keys[name, key]
                return result if first == asked else IdempotencyKeyReused
        result = self.execute(steps)
        if key and result[0] is not NotYet:
            self.keys.update({(name, key): (asked, result) for name, _, _ in steps})
        return result

    def execute(self, steps):
        after, replies = dict(self.cents), []
        for index, (name, method, cents) in enumerate(steps):
            before = after[name]
            if method in ("withdraw", "overdraw", "need") and cents > before:
                return NotYet if method == "need" else TooLittle, index
            after[name] += {"deposit": cents, "withdraw": -cents, "overdraw": -cents, "close": -before}.get(method, 0)
            replies.append({"need": None, "close": before}.get(method, after[name]))
        self.cents = after
        return tuple(replies)


@given(st.lists(transactions | st.integers(0, 5) | st.none(), max_size=12))
def test_transactions_behave_like_their_calls_in_order(script):
    systems, model, earlier = ActorSystems(), Model(), []

    async def play():
        system = await systems(Wallet, shards=2)
        for each in script:
            if each is None:
                await system.stop()
                system = await systems(Wallet, shards=2, journal=system.store)
            elif isinstance(each, tuple) or each < len(earlier):
                steps, key = each if isinstance(each, tuple) else earlier[each]
                earlier.append((steps, key))
                key = key if any(method != "balance" for _, method, _ in steps) else None
                made = [getattr(system.get(Wallet, n), method)(*arguments(method, cents)) for n, method, cents in steps]
                try:
                    result = await atomically(*made, idempotency_key=key)
                except IdempotencyKeyReused:
                    result = IdempotencyKeyReused
                except Rejected as rejection:
                    result = type(rejection), rejection.call_index
                assert result == model.run(steps, key)
        assert {name: await system.get(Wallet, name).balance() for name in NAMES} == model.cents

    systems.run(play())


async def top_up(tx: Transaction, read: list[str], method: str, threshold: int) -> int:
    """What it calls, and where, depends on its reads."""
    total = sum([await tx.get(Wallet, name).balance() for name in read])
    if total == threshold:
        raise TooLittle
    tx.add(getattr(tx.get(Wallet, NAMES[total % len(NAMES)]), method)(total % 3 + 1))
    return total


def top_up_in(model, read, method, threshold):
    total = sum(model.cents[name] for name in read)
    if total == threshold:
        return TooLittle, None
    result = model.execute([(NAMES[total % len(NAMES)], method, total % 3 + 1)])
    if result[0] in (NotYet, TooLittle):
        return result
    return total


functions = st.tuples(
    st.lists(st.sampled_from(NAMES), max_size=3),
    st.sampled_from(["deposit", "deposit", "deposit", "withdraw", "overdraw", "need"]),
    st.integers(0, 6),
)
keys = st.none() | st.tuples(st.sampled_from(["k1", "k2"]), st.sampled_from("ab"))


@pytest.mark.heavy
@given(st.lists(st.tuples(functions, keys) | st.integers(0, 5) | st.none(), max_size=12))
def test_a_function_of_transact_behaves_as_if_it_ran_alone_and_once_for_its_key(script):
    systems = ActorSystems()
    model = Model()
    earlier = []

    def expected(args, key):
        if key in model.keys:
            first, result = model.keys[key]
            return result if first == args else (IdempotencyKeyReused, None)
        result = top_up_in(model, *args)
        if key is not None and result != (NotYet, 0):
            model.keys[key] = args, result
        return result

    async def play():
        system = await systems(Wallet, shards=2)
        for each in script:
            if each is None:
                await system.stop()
                system = await systems(Wallet, shards=2, journal=system.store)
            elif isinstance(each, tuple) or each < len(earlier):
                args, key = each if isinstance(each, tuple) else earlier[each]
                earlier.append((args, key))
                options = {}
                if key is not None:
                    options = {"idempotency_key": key[0], "anchor": system.get(Wallet, key[1])}
                try:
                    result = await system.transact(top_up, *args, **options)
                except Rejected as rejection:
                    result = type(rejection), rejection.call_index
                assert result == expected(args, key)
        assert {name: await system.get(Wallet, name).balance() for name in NAMES} == model.cents

    systems.run(play())
