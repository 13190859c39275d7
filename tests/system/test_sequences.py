"""Fixed sequences, one for each fault that features have had together. All checks run after each operation."""

from __future__ import annotations

import pytest

from tests.support.postgres import PostgresServer
from tests.support.tiers import slow_after
from tests.system import operations as op
from tests.system.machine import OPERATIONS, Step, run_sequence

pytestmark = pytest.mark.timeout(600)

# fmt: off
ON_SQLITE: dict[str, list[Step]] = {
    "a lost run keeps its step keys": [op.back_up(), op.buy("order-1", "ann"), op.restore(), op.buy("order-1", "ann")],
    "a deleted entity is not listed": [op.deposit("ann", 10), op.close_account("ann"), op.use_basket("basket-1")],
    "a late signal is no entity": [op.approve_too_late("order-1")],
    "a restore completes a transaction, whose key covers a rejection too": [
        op.pay("cyd", "ann", 1, "", "keyed"), op.deposit("cyd", 10), op.retry_payment(),
        op.back_up_amid_payment("reminder"), op.pay("cyd", "bob", 1, "deletion", "keyed"), op.restore(),
        op.retry_payment(),
    ],
    "a deleted entity needs no archive": [
        op.deposit("ann", 10), op.deposit("ann", 10), op.pass_time(61), op.close_account("ann"),
        op.deposit("ann", 300), op.archive(), op.archive_outage("unreadable", "reads"),
    ],
    "a view is complete after an outage of the archive": [
        op.deposit("ann", 10), op.deposit("ann", 10), op.pass_time(61), op.archive(),
        op.archive_outage("empty", "reads"),
    ],
    "verify misses no segment whose records are still in the database": [
        op.deposit("ann", 10), op.pass_time(31), op.archive(), op.archive_outage("empty", "reads"),
    ],
    "retention does not hide a restore from a table": [
        op.deposit("ann", 10), op.back_up(), op.deposit("ann", 300), op.toggle_projections(), op.restore(),
        *(op.print_flyer(f"flyer-{number}", "") for number in range(6)),
        op.pass_time(7), op.retention(), op.deposit("ann", 10), op.toggle_projections(),
    ],
    "a trace says that effects are archived": [
        op.print_flyer("flyer-1", "ann"), op.deposit("ann", 10), op.pass_time(61), op.archive(), op.pass_time(7),
    ],
    "an expired run leaves the archive": [
        op.print_flyer("flyer-1", "ann"), op.pass_time(31), op.archive(), op.retention(), op.archive(),
        op.pass_time(2400), op.archive(),
    ],
    "a shard that returns sends no receipt again": [
        op.deposit("ann", 10), op.toggle_second_node(), *(op.deposit(each, 10) for each in op.SHOPPERS),
        op.toggle_second_node(), op.toggle_second_node(), op.toggle_second_node(),
    ],
    "late calls, gaps and deleted entities leave no rows": [op.short_lives(120)],
    "a deleted entity leaves the old version of a table": [
        op.deposit("ann", 10), op.release("at once"), op.close_account("ann"),
    ],
    "a workflow can be dropped after its runs have expired": [
        op.print_flyer("flyer-1", ""), op.release("at once"), op.pass_time(7), op.retention(),
        op.buy("order-1", "ann"), op.engrave("gift-1"), op.release("after diff"),
    ],
    "running and queued jobs outlast all kinds of maintenance": [
        *map(op.engrave, op.GIFTS), op.back_up(), op.stop_engraving("gift-1", "cancel"), op.release("at once"),
        op.restore(), op.pass_time(31), op.archive(), op.copy_journal(), op.toggle_engraver(), op.engrave("gift-1"),
        op.pass_time(7), op.retention(), op.engrave("gift-1"),
    ],
}

ON_POSTGRESQL: dict[str, list[Step]] = {
    "projections go on after a copy": [
        op.deposit("ann", 10), op.copy_journal(), op.deposit("ann", 10), op.copy_journal(), op.deposit("bob", 10),
    ],
    "compact shrinks every table": [op.print_flyer("flyer-1", ""), op.pass_time(7), op.retention(), op.compact()],
    "orders go to their end through all kinds of maintenance": [
        op.deposit("ann", 10), op.register("ann"), op.transfer("ann", "bob", 1), op.promise_bonus("bob"),
        op.pay("ann", "bob", 1, "message", "unkeyed"), op.check_out("basket-1", "bob"),
        op.toggle_schedule(), op.buy("order-1", "ann"), op.buy("order-2", "bob"), op.buy("order-3", "ann"),
        op.approve("order-1", "garbled"), op.back_up(), op.rewind("order-1"), op.approve("order-2", "yes"),
        op.engrave("gift-1"), op.cancel("order-3"), op.toggle_second_node(), op.retry_deposit(),
        op.erase("person-0"), op.restart_while_busy(), op.archive(), op.release("at once"), op.restart(31),
        op.retention(), op.archive_outage("empty", "rebuild"), op.restore(), op.terminate("order-1"),
        op.rebuild("receipts"),
    ],
}
# fmt: on


def test_every_operation_is_in_a_sequence() -> None:
    sequences = [*ON_SQLITE.values(), *ON_POSTGRESQL.values()]
    assert set(OPERATIONS) == {step.operation for steps in sequences for step in steps}


@pytest.mark.parametrize("name", slow_after(3, ON_SQLITE))
def test_on_sqlite(name: str) -> None:
    run_sequence(ON_SQLITE[name], None)


@pytest.mark.slow
@pytest.mark.parametrize("name", ON_POSTGRESQL)
def test_on_postgresql(name: str, postgres: PostgresServer) -> None:
    run_sequence(ON_POSTGRESQL[name], postgres)
