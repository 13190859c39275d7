"""A client's own system computes in the decimal context of the client's creator."""

from concurrent.futures import ThreadPoolExecutor
from decimal import ROUND_DOWN, ROUND_HALF_EVEN, ROUND_HALF_UP, Context, Decimal, DefaultContext, localcontext

import pytest

from actorkit import ActorSystem, Client, State, StateActor, command


class Takings(State):
    total: Decimal = Decimal(0)


class Till(StateActor[Takings], name="client-till"):
    @command
    def ring_up(self, price: Decimal) -> Decimal:
        self.state.total += price.quantize(Decimal("0.01"))
        return self.state.total


def test_the_first_caller_does_not_choose_the_rounding():
    with localcontext(rounding=ROUND_HALF_UP):
        client = Client(lambda: ActorSystem("memory://", shards=1, operations=""))

    def ring_up():
        with localcontext(rounding=ROUND_DOWN):
            return client(client.get(Till, "front").ring_up(Decimal("2.125")))

    with client, ThreadPoolExecutor() as threads:
        assert threads.submit(ring_up).result() == Decimal("2.13")


@pytest.mark.parametrize(("creators", "total"), [(ROUND_HALF_EVEN, "2.13"), (ROUND_DOWN, "2.12")])
def test_the_default_for_new_threads_applies_unless_the_creator_has_changed_its_context(monkeypatch, creators, total):
    monkeypatch.setattr(DefaultContext, "rounding", ROUND_HALF_UP)
    with localcontext(Context(rounding=creators)):
        client = Client(lambda: ActorSystem("memory://", shards=1, operations=""))
    with client:
        assert client(client.get(Till, "front").ring_up(Decimal("2.125"))) == Decimal(total)
