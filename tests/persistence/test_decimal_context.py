"""An entity computes in the decimal context of its node's start, whoever calls it."""

from contextvars import ContextVar
from decimal import ROUND_DOWN, ROUND_HALF_UP, Decimal, Inexact, getcontext, localcontext

import pytest
from structlog.testing import capture_logs

from actorkit import Event, PersistentActor, Rejected, Run, State, applies, command, published, query, workflow
from actorkit.testing import given

CENT = Decimal("0.01")
FEE = Decimal("0.125")
request_id = ContextVar("request_id", default="")


class Charged(Event):
    fee: Decimal


class Fees(State):
    total: Decimal = Decimal(0)

    @applies(Charged)
    def charged(self, event: Charged) -> None:
        self.total += event.fee.quantize(CENT)


class Bill(PersistentActor[Fees, Charged], name="rounded-bill"):
    @command
    def charge(self) -> str:
        self.emit(Charged(FEE))
        return str(self.state.total)

    @command
    def charge_rounding_down(self, rejects: bool) -> tuple[str, str]:
        with localcontext(rounding=ROUND_DOWN):
            self.emit(Charged(FEE))
            if rejects:
                raise Rejected("No.")
            return str(self.state.total), str(FEE.quantize(CENT))

    @query
    def surroundings(self) -> tuple[str, str]:
        return getcontext().rounding, request_id.get()

    @published
    def half(self) -> str:
        return str((self.state.total / 2).quantize(CENT))


@workflow
async def charging(run: Run) -> str:
    return await run.get(Bill, "ann").charge()


@pytest.fixture(autouse=True)
def half_up():
    with localcontext(rounding=ROUND_HALF_UP):
        yield


async def test_a_callers_context_changes_neither_the_state_nor_its_view_nor_its_replay(actor_system):
    system = await actor_system(Bill)
    await system.served()
    with localcontext(rounding=ROUND_DOWN):
        assert [await system.get(Bill, "ann").charge() for _ in range(3)] == ["0.13", "0.26", "0.39"]
        assert getcontext().rounding == ROUND_DOWN
    assert system.view(Bill.half).get("ann").value == "0.20"
    await system.stop()
    again = await actor_system(Bill, journal=system.store)
    await again.served()
    with localcontext(rounding=ROUND_DOWN):
        assert await again.get(Bill, "ann").charge() == "0.52"


async def test_a_handlers_own_context_applies_to_it_but_not_to_its_events(actor_system):
    bill = (await actor_system(Bill)).get(Bill, "ann")
    assert await bill.charge_rounding_down(False) == ("0.13", "0.12")
    # After the first rejection, the command keeps an undo log.
    for _ in range(2):
        with pytest.raises(Rejected):
            await bill.charge_rounding_down(True)
    assert await bill.charge_rounding_down(False) == ("0.26", "0.12")


async def test_other_variables_of_the_caller_reach_the_handler(actor_system):
    bill = (await actor_system(Bill)).get(Bill, "ann")
    await bill.charge()
    request_id.set("r-1")
    with localcontext(rounding=ROUND_DOWN):
        assert await bill.surroundings() == (ROUND_HALF_UP, "r-1")


async def test_a_transaction_and_a_workflow_get_the_nodes_context(actor_system):
    system = await actor_system()
    await system.served()
    with localcontext(rounding=ROUND_DOWN):
        replies = await system.atomically(system.get(Bill, "ann").charge(), system.get(Bill, "bob").charge())
        assert replies == ("0.13", "0.13")
        assert await system.get(charging, "c")() == "0.26"


async def test_a_program_may_configure_its_context_after_the_start(actor_system):
    system = await actor_system(Bill)
    getcontext().rounding = ROUND_DOWN
    assert await system.get(Bill, "ann").charge() == "0.12"


async def test_a_second_system_changes_no_result_of_the_first(actor_system):
    first = await actor_system(Bill)
    with localcontext(rounding=ROUND_DOWN):
        second = await actor_system(Bill)
        assert await first.get(Bill, "ann").charge() == "0.13"
        await first.stop()
        await second.stop()
        third = await actor_system(Bill)
    assert await third.get(Bill, "ann").charge() == "0.12"


async def test_an_ignored_context_is_logged_once(actor_system):
    system = await actor_system()
    await system.get(charging, "c")()
    with capture_logs() as logs, localcontext(rounding=ROUND_DOWN):
        await system.get(Bill, "ann").charge()
        await system.get(Bill, "ann").charge()
    [line] = [line for line in logs if line["log_level"] == "warning"]
    assert line["event"] == "node.decimal_context_ignored"
    assert ROUND_DOWN in line["ignored"]
    assert ROUND_HALF_UP in line["used"]


async def test_an_ignored_trap_is_logged(actor_system):
    system = await actor_system()
    await system.served()
    with capture_logs() as logs, localcontext(traps=[Inexact]):
        assert await system.get(Bill, "ann").charge() == "0.13"
    [line] = [line for line in logs if line["log_level"] == "warning"]
    assert line["event"] == "node.decimal_context_ignored"
    assert "traps=[Inexact]" in line["ignored"]


async def test_a_simulated_node_gets_the_programs_context(simulated_cluster):
    cluster = await simulated_cluster(Bill, nodes=2)
    assert await cluster.client("ann").get(Bill, "ann").charge() == "0.13"


def test_a_node_of_an_earlier_test_leaves_no_context_behind(actor_system):
    actor_system.run(actor_system(Bill))
    with localcontext(rounding=ROUND_DOWN):
        given(Bill).when(lambda bill: bill.charge()).replies("0.12")
