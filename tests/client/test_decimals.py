"""A client's own system computes in the decimal context of the client's creator."""

from concurrent.futures import ThreadPoolExecutor
from decimal import ROUND_DOWN, ROUND_HALF_UP, Decimal, localcontext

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
