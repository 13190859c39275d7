"""Fixed sequences, one for each fault that features have had together. All checks run after each operation."""

import pytest

from tests.support.postgres import PostgresServer
from tests.support.tiers import slow_after
from tests.system import operations as op
from tests.system.machine import OPERATIONS, Step, run_sequence

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(600)]

# fmt: off
ON_SQLITE: dict[str, list[Step]] = {
    "a lost run keeps its step keys": [op.back_up(), op.buy("order-1", "ann"), op.restore(), op.buy("order-1", "ann")],
    "a lost run's id gets other step keys with other arguments": [
        op.back_up(), op.buy("order-1", "ann"), op.print_flyer("flyer-1", "ann"), op.restore(),
        op.buy("order-1", "bob"), op.print_flyer("flyer-1", "bob"),
    ],
    "a deleted entity is not listed": [op.deposit("ann", 10), op.close_account("ann"), op.use_basket("basket-1")],
    "a fork writes no copied bill again": [
        op.ask("repair-1", "ann", 0), op.terminate_tree("repair-1"), op.fork("repair-1", "repair-2", "order_spare"),
    ],
    "a late signal is no entity": [op.approve_too_late("order-1")],
    "a restore completes a transaction, whose key covers a rejection too": [
        op.pay("cyd", "ann", 1, "", "keyed"), op.deposit("cyd", 10), op.retry_payment(),
        op.back_up_amid_payment("reminder"), op.pay("cyd", "bob", 1, "deletion", "keyed"), op.restore(),
        op.retry_payment(),
    ],
    "a transaction reads a card and a balance, before and after a restore": [
        op.stamp("card-1", 3), op.back_up(), op.reward("card-1", "ann"), op.toggle_second_node(),
        op.reward("card-1", "bob"), op.restore(), op.reward("card-1", "ann"),
    ],
    "a convoy's events and keys outlast a restore, a hand-off, retention and a copy": [
        op.pay_in_a_crowd("ann", "card-1"), op.back_up(), op.toggle_second_node(), op.pay_in_a_crowd("bob", "card-1"),
        op.restore(), op.pass_time(31), op.retention(), op.copy_journal(), op.pay_in_a_crowd("ann", "card-2"),
    ],
    "a key filter loads, expires and overflows": [
        op.deposit("ann", 10), op.back_up(), op.deposit_often(), op.restore(), op.deposit_often(), op.pass_time(28),
        op.retention(), op.retry_deposit(), op.deposit("ann", 10), op.deposit_often(), op.deposit_often(),
        op.pass_time(61), op.deposit_often(),
    ],
    "a deleted entity needs no archive": [
        op.deposit("ann", 10), op.deposit("ann", 10), op.pass_time(61), op.close_account("ann"),
        op.deposit("ann", 300), op.archive(), op.archive_outage("unreadable", "reads"),
    ],
    "an old pause does not make new runs need the archive": [
        op.ask("repair-1", "ann", 5), op.toggle_repairs(), op.toggle_repairs(), op.pass_time(61), op.archive(),
        op.archive_outage("empty", "new run"),
    ],
    "a request that starts its run is repeated by the next release, on any node": [
        op.toggle_second_node(), op.ask("repair-1", "ann", 5), op.release("at once"), op.ask_again(), op.ask_again(),
    ],
    "a request to a held run of a paused workflow starts no attempt": [
        op.toggle_supplier(), op.ask("repair-1", "ann", 0), op.resume("repair-1"), op.toggle_repairs(),
        op.ask("repair-1", "ann", 0), op.toggle_repairs(),
    ],
    "a held run shows its pause once a request or a timer wakes it": [
        op.toggle_supplier(), op.ask("repair-1", "ann", 0), op.resume("repair-1"), op.pause("repair-1"),
        op.ask("repair-1", "ann", 0), op.resume("repair-1"), op.resume("repair-1"), op.pause("repair-1"),
        op.pass_time(31), op.restart(0), op.toggle_supplier(), op.resume("repair-1"),
    ],
    "an entity with only an expired rejection may leave the list": [
        op.pay("cyd", "bob", 50, "", "keyed"), op.check_out("basket-1", "ann"), op.pass_time(61), op.retention(),
    ],
    "a run keeps its time limit after its schedule is removed": [
        op.schedule_hanging_runs(), op.pass_time(31), op.toggle_schedule(), op.pass_time(37),
    ],
    "presence leaves with its holder or its node, and no restore brings it back": [
        op.toggle_socket("ann"), op.toggle_second_node(), op.toggle_socket("ann"), op.report_van("set"),
        op.report_van("remove"), op.toggle_socket("ann"), op.report_van("set"), op.report_van("set"), op.back_up(),
        op.crash_during(op.deposit("ann", 10), 1, "after"), op.toggle_socket("bob"), op.restore(),
    ],
    "a view is complete after an outage of the archive": [
        op.deposit("ann", 10), op.deposit("ann", 10), op.pass_time(61), op.archive(),
        op.archive_outage("empty", "reads"),
    ],
    "verify misses no segment whose records are still in the database": [
        op.deposit("ann", 10), op.pass_time(31), op.archive(), op.archive_outage("empty", "reads"),
    ],
    "a write token outlasts a hand-off and a restore": [
        op.back_up(), op.read_own_writes("ann", "bob"), op.toggle_second_node(), op.read_own_writes("cyd", "ann"),
        op.deposit_over_http("ann"), op.restore(), op.read_own_writes("bob", "bob"), op.deposit_over_http("bob"),
        op.follow_over_http("bob"),
    ],
    "a renamed or lost sink skips no receipt": [
        op.misdeploy_sink("renamed"), op.toggle_second_node(), op.release("at once"), op.misdeploy_sink("lost"),
        op.crash_during(op.deposit("bob", 10), 1, "after"), op.copy_journal(), op.misdeploy_sink("renamed"),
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
    "a busy node answers in order after a deletion, a restore, a deploy and a hand-off": [
        op.rush(), op.back_up(), op.close_account("ann"), op.rush(), op.restore(), op.rush(), op.release("at once"),
        op.toggle_second_node(), op.rush(),
    ],
    "late calls, gaps and deleted entities leave no rows": [op.short_lives(120)],
    "a latest state keeps its keys through retention, the archive, a restore and a deletion": [
        op.stamp("card-1", 3), op.buy_stamp("card-1", "ann", 5), op.buy_stamp("card-2", "ann", 0), op.back_up(),
        op.retention(), op.retry_stamp(), op.stamp("card-1", 1), op.restore(), op.retry_stamp(), op.pass_time(31),
        op.archive(), op.retention(), op.stamp("card-1", 1), op.redeem("card-1", "bob"), op.retry_stamp(),
        op.copy_journal(), op.pass_time(31), op.retention(), op.stamp("card-1", 1),
    ],
    "a day of events outlasts a release, a restore, the archive and a copy": [
        op.weigh(1), op.pass_time(7), op.retention(), op.weigh(20), op.back_up(), op.pass_time(28), op.retention(),
        op.release("after diff"), op.weigh(1), op.restore(), op.toggle_second_node(), op.weigh(1), op.pass_time(61),
        op.retention(), op.archive(), op.outlast_keep(), op.weigh(20), op.copy_journal(), op.outlast_keep(),
    ],
    "a sharded actor follows its shard, and its fence rises after a restore": [
        op.back_up(), *(op.visit_kiosk(each, "card-1") for each in op.KIOSKS), op.toggle_second_node(),
        *(op.visit_kiosk(each, "card-2") for each in op.KIOSKS), op.release("at once"),
        op.visit_kiosk("kiosk-1", "card-1"), op.restore(), op.visit_kiosk("kiosk-1", "card-1"),
    ],
    "a stored actor keeps its saves through moves, an outage, a restore and a deletion": [
        op.put_parcel("locker-1"), op.leave_parcel_unsaved("locker-1", "outage"), op.back_up(),
        op.leave_parcel_unsaved("locker-2", "move"), op.leave_parcel_unsaved("locker-3", "outage"),
        op.leave_parcel_unsaved("locker-3", "move"), op.empty_locker("locker-1"), op.restore(),
        op.put_parcel("locker-1"), op.pass_time(31), op.retention(), op.put_parcel("locker-1"),
    ],
    "a deleted entity leaves the old version of a table": [
        op.deposit("ann", 10), op.release("at once"), op.close_account("ann"),
    ],
    "edited handlers get new rows, and deleted baskets keep theirs": [
        op.deposit("ann", 10), op.use_basket("basket-1"), op.use_basket("basket-2"), op.pass_time(31), op.retention(),
        op.use_basket("basket-1"), op.release("with a crash"), op.use_basket("basket-1"), op.rebuild("picks"),
        op.close_account("ann"), op.deposit("ann", 300), op.release("at once"),
    ],
    "a reader sees whole tables through an edit and its rollback": [
        op.deposit("ann", 10), op.use_basket("basket-1"), op.roll_back_tables(), op.toggle_second_node(),
        op.pass_time(31), op.retention(), op.release("at once"), op.roll_back_tables(),
    ],
    "edited handlers meet a restore, which keeps the rows of deleted baskets": [
        op.use_basket("basket-1"), op.pass_time(31), op.retention(), op.back_up(), op.release("at once"),
        op.deposit("ann", 10), op.use_basket("basket-2"), op.restore(), op.use_basket("basket-1"),
    ],
    "tables of the scale are added, edited and rebuilt after keep has removed its events": [
        op.weigh(1), op.weigh(20), op.outlast_keep(), op.weigh(20), op.add_scale_tables(), op.clear_scale(),
        op.weigh(1), op.weigh(20), op.outlast_keep(), op.weigh(20), op.release("at once"), op.rebuild("last_loads"),
        op.rebuild("weighings"), op.weigh(1),
    ],
    "tables of the scale roll back to a version that has missed removed events": [
        op.add_scale_tables(), op.weigh(1), op.roll_back_tables(), op.weigh(20), op.outlast_keep(),
        op.rebuild("loads"), op.toggle_second_node(), op.roll_back_tables(), op.clear_scale(),
    ],
    "tables of the scale keep nothing that a restore has lost": [
        op.add_scale_tables(), op.weigh(1), op.outlast_keep(), op.back_up(), op.weigh(20), op.roll_back_tables(),
        op.restore(), op.weigh(1), op.release("at once"), op.clear_scale(), op.restore(), op.roll_back_tables(),
    ],
    "tables of the scale were not running when keep removed events": [
        op.add_scale_tables(), op.weigh(1), op.toggle_projections(), op.weigh(20), op.outlast_keep(),
        op.toggle_projections(), op.weigh(1),
    ],
    "tables of the scale inherit no accepted loss from a history that a restore has replaced": [
        op.back_up(), op.weigh(1), op.weigh(1), op.outlast_keep(), op.add_scale_tables(), op.toggle_projections(),
        op.restore(), op.weigh(20), op.outlast_keep(), op.toggle_projections(),
    ],
    "a deleted entity leaves a version that has read beyond a restore": [
        op.deposit("ann", 10), op.back_up(), op.deposit("ann", 10), op.restore(), op.close_account("ann"),
    ],
    "a workflow can be dropped after its runs have expired": [
        op.print_flyer("flyer-1", ""), op.release("at once"), op.pass_time(7), op.retention(),
        op.buy("order-1", "ann"), op.engrave("gift-1"), op.stamp("card-1", 1), op.release("after diff"),
    ],
    "running and queued jobs outlast all kinds of maintenance": [
        *map(op.engrave, op.GIFTS), op.back_up(), op.stop_engraving("gift-1", "cancel"), op.release("at once"),
        op.restore(), op.pass_time(31), op.archive(), op.copy_journal(), op.toggle_engraver(), op.engrave("gift-1"),
        op.pass_time(7), op.retention(), op.engrave("gift-1"),
    ],
}

CRASHES_AND_EFFECTS: dict[str, list[Step]] = {
    "an order outlasts crashes in its transaction, its hand-over to a child and its compensation": [
        op.crash_during(op.buy("order-1", "ann"), 5, "after"), op.toggle_second_node(), op.buy("order-2", "bob"),
        op.crash_during(op.approve("order-1", "yes"), 4, "before"), op.crash_during(op.cancel("order-2"), 3, "after"),
        op.crash_background_tasks(),
    ],
    "callers get one answer from a node that crashes": [
        op.crash_during(op.deposit("ann", 10), 1, "after"),
        op.crash_during(op.pay("ann", "bob", 1, "message", "unkeyed"), 1, "after"),
        op.crash_during(op.ask("repair-1", "ann", 0), 3, "before"),
    ],
    "a crash stamps a card once, also through a sharded actor": [
        op.crash_during(op.stamp("card-1", 3), 1, "after"),
        op.crash_during(op.buy_stamp("card-1", "ann", 0), 1, "after"),
        op.crash_during(op.visit_kiosk("kiosk-1", "card-1"), 1, "after"),
        op.crash_during(op.redeem("card-1", "bob"), 2, "before"),
    ],
    "a stored actor keeps its saves through crashes and freezes": [
        op.crash_during(op.put_parcel("locker-1"), 2, "after"), op.freeze_amid_save("locker-1", "reads"),
        op.toggle_second_node(), op.freeze_amid_save("locker-2", "saves"),
        op.crash_during(op.empty_locker("locker-1"), 1, "before"),
    ],
    "a stored actor keeps its reminders through crashes, freezes, moves and a restore": [
        op.crash_during(op.expect_parcel("locker-1", 5), 2, "after"), op.expect_parcel("locker-2", 5),
        op.expect_parcel("locker-3", 5), op.toggle_second_node(), op.back_up(),
        op.crash_during(op.expect_parcel("locker-2", 30), 1, "before"), op.expect_parcel("locker-3", 0),
        op.freeze_amid_save("locker-1", "reads", 0), op.freeze_amid_save("locker-3", "saves", 5),
        op.crash_during(op.pass_time(7), 1, "before"), op.expect_parcel("locker-1", 5), op.empty_locker("locker-1"),
        op.toggle_second_node(), op.retention(), op.crash_during(op.pass_time(31), 1, "after"), op.restore(),
    ],
    "a SQL step with another argument is held after a restore, and pays again only if it is told to": [
        op.back_up(), op.pay_out("payout-1", 10, ""), op.pay_out("payout-2", 10, ""),
        op.restore_and_pay_out("payout-1", 20), op.pay_out("payout-2", 30, ""), op.rewind_payout("payout-2", 20, ""),
        op.resolve_payout("payout-1", "pay too"), op.back_up(), op.resolve_payout("payout-2", "accept"), op.restore(),
    ],
    "a rewind or a fork repeats a SQL step under the right key": [
        op.pay_out("payout-1", 10, "notify fails"), op.rewind_payout("payout-1", 20, "notify fails"),
        op.rewind_payout("payout-1", 10, ""), op.fork_payout("payout-1", "payout-2", "transfer_out", 30),
        op.fork_payout("payout-1", "payout-2", "quote", 30), op.fork_payout("payout-2", "payout-3", "notify", 30),
    ],
    "the seat of a terminated booking has one owner": [
        op.book("undo", "collect fails"), op.give_up("booking-1", "terminate"),
        op.crash_during(op.fork_booking("booking-1", "collect", "collect declines"), 1, "after"),
        op.fork_booking("booking-1", "collect", ""),
        op.book("undo", "notify fails"), op.give_up("booking-3", "terminate"),
        op.fork_booking("booking-3", "collect", "collect declines"),
    ],
    "a closed run is kept from its closing on, and a restore makes it stuck again": [
        op.book("undo", "collect fails"), op.give_up("booking-1", "terminate"), op.pass_time(28), op.back_up(),
        op.close_run("shop_booking/booking-1"), op.retention(), op.fork_booking("booking-1", "collect", ""),
        op.restore(), op.close_run("shop_booking/booking-1"), op.pass_time(28), op.retention(),
    ],
    "one crash does not use up the attempts of a fork's first step": [
        op.book("except", ""), op.crash_during(op.fork_booking("booking-1", "collect", ""), 3, "before"),
        op.pay_out("payout-1", 10, ""),
        op.crash_during(op.fork_payout("payout-1", "payout-2", "notify", 10), 2, "after"),
    ],
    "a fork does not sell a seat that an except block has freed": [
        op.book("except", "collect fails"), op.rewind_booking("booking-1", "hold_seat", "collect fails"),
        op.try_again("booking-1", "collect declines"), op.fork_booking("booking-1", "collect", ""),
        op.book("except", ""), op.fork_booking("booking-2", "collect", "collect declines"),
        op.fork_booking("booking-2", "notify", "notify fails"), op.give_up("booking-4", "cancel"),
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

MAINTENANCE = [op.restore(), op.pass_time(28), op.retention(), op.archive(), op.release("at once"), op.copy_journal()]

ON_BOTH: dict[str, list[Step]] = {
    "requests and SQL steps take effect once": [
        op.ask("repair-1", "ann", 5), op.ask("repair-1", "bob", -1), op.back_up(), op.ask("repair-1", "ann", 0),
        *MAINTENANCE, op.ask("repair-1", "ann", 0), op.copy_journal(), op.ask_again(), op.pass_time(28),
        op.ask("repair-1", "ann", 5), op.pass_time(2), op.pass_time(20), op.retention(), op.ask_again(),
        op.pass_time(7), op.retention(), op.ask("repair-1", "bob", 0),
    ],
    "a retry delay and a hold outlast maintenance": [
        op.toggle_supplier(), op.ask("repair-1", "ann", 0), op.ask("repair-2", "bob", 0), op.resume("repair-2"),
        op.back_up(), op.resume("repair-2"), *MAINTENANCE, op.pass_time(1), op.toggle_supplier(),
        op.resume("repair-2"), op.terminate_tree("repair-1"), op.fork("repair-1", "repair-3", "order_spare"),
    ],
    "pauses outlast maintenance": [
        op.ask("repair-1", "ann", 0), op.pause("repair-1"), op.toggle_repairs(), op.ask("repair-2", "bob", 0),
        op.back_up(), op.toggle_repairs(), op.ask_again(), *MAINTENANCE, op.pass_time(7), op.toggle_repairs(),
        op.resume("repair-1"),
    ],
    "a fork of an archived run outlasts its original": [
        op.ask("repair-1", "ann", 5), op.ask("repair-1", "ann", 0), op.pass_time(31), op.archive(),
        op.fork("repair-1", "repair-2", "order_spare"), op.back_up(), op.fork("repair-1", "repair-3", "write_bill"),
        op.terminate_tree("repair-2"), *MAINTENANCE, op.terminate_tree("repair-2"),
        op.fork("repair-2", "repair-3", "write_bill"), op.fork("repair-2", "repair-1", None), op.pass_time(31),
    ],
    "overrides and the time limit of a schedule outlast maintenance": [
        op.schedule_hanging_runs(), op.pass_time(24), op.override_limit(2), op.close_counters(40),
        *(op.buy(order, "ann") for order in op.ORDERS[:3]), op.pause("order-1"), op.back_up(), op.reset_limit(),
        *MAINTENANCE, op.resume("order-1"), op.pass_time(11),
    ],
}

ON_PARTITIONS: dict[str, list[Step]] = {
    "every feature outlasts an outage, a restore and a new number of partitions": [
        op.register("ann"), op.toggle_schedule(), op.buy("order-1", "ann"), op.ask("repair-1", "bob", 0),
        op.approve("order-1", "yes"), op.back_up_amid_payment("reminder"), op.partition_outage(1, "calls"),
        op.deposit("ann", 10), op.post_fees(), op.restore(), op.deposit("bob", 10), op.repartition(2, 0),
        op.retry_payment(), op.erase("person-0"),
    ],
    "work goes on without home, and without the list of paused workflows": [
        op.ask("repair-1", "ann", 5), op.toggle_repairs(), op.ask("repair-1", "ann", 0),
        op.partition_outage(2, "restart"), op.toggle_second_node(), op.home_outage("leases"), op.toggle_repairs(),
    ],
    "nodes start and work becomes due while a partition is down": [
        op.toggle_second_node(), op.promise_bonus("bob"), op.toggle_schedule(), op.buy("order-1", "bob"),
        op.buy("order-2", "cyd"), op.approve("order-1", "yes"), op.engrave("gift-1"), op.partition_outage(1, "time"),
        op.partition_outage(2, "restart"), op.approve("order-2", "yes"), op.partition_outage(2, "time"),
        op.partition_outage(1, "restart"), op.toggle_engraver(),
    ],
    "compact shrinks the notes of a partition": [
        op.pay("ann", "bob", 0, "", "unkeyed"), op.short_lives(2), op.compact(),
    ],
    "a schema counts once, however many partitions have stored it": [op.toggle_second_node(), op.short_lives(10)],
    "a journal goes to one database, to SQLite and back": [
        op.deposit("ann", 10), op.buy("order-1", "bob"), op.check_out("basket-1", "cyd"), op.repartition(1, 37),
        op.print_flyer("flyer-1", "bob"), op.repartition(2, 37), op.repartition(1, 0), op.copy_journal(),
        op.approve("order-1", "yes"), op.repartition(3, 37), op.retry_payment(), op.transfer("ann", "bob", 1),
        op.post_fees(), op.back_up(), op.post_fees(), op.restore(), op.post_fees(), op.copy_journal(), op.post_fees(),
    ],
}
# fmt: on

ALL = ON_PARTITIONS | ON_SQLITE | ON_POSTGRESQL | ON_BOTH | CRASHES_AND_EFFECTS


def test_every_operation_is_in_a_sequence() -> None:
    assert set(OPERATIONS) == {step.operation for steps in ALL.values() for step in steps}


@pytest.mark.heavy_cases(
    "a lost run*",
    "a restore completes*",
    "a convoy's events*",
    "a reader sees whole tables*",
    "a key filter*",
    "a request that*",
    "a held run*",
    "retention does not*",
    "a shard that*",
    "presence leaves with*",
    "a write token*",
    "a busy node*",
    "late calls, gaps*",
    "a latest state*",
    "a day of events*",
    "a sharded actor*",
    "a stored actor*",
    "a workflow can*",
    "edited handlers*",
    "tables of the scale*",
    "running and queued*",
    "a deleted entity needs no archive",
    "a deleted entity leaves a version*",
    "an old pause*",
    "a request to a held run*",
    "an entity with only*",
)
@pytest.mark.parametrize("name", slow_after(4, ON_SQLITE))
def test_on_sqlite(name: str) -> None:
    run_sequence(ON_SQLITE[name], None)


@pytest.mark.slow
@pytest.mark.heavy_cases(
    "callers get one*", "a closed run*", "an order outlasts*", "a crash stamps*", "a stored actor*", "a SQL step*"
)
@pytest.mark.parametrize("name", CRASHES_AND_EFFECTS)
def test_effects_on_sqlite(name: str) -> None:
    run_sequence(CRASHES_AND_EFFECTS[name], None)


@pytest.mark.long
@pytest.mark.parametrize("name", CRASHES_AND_EFFECTS)
def test_effects_on_postgresql(name: str, postgres: PostgresServer) -> None:
    run_sequence(CRASHES_AND_EFFECTS[name], postgres)


@pytest.mark.slow
@pytest.mark.heavy_cases("compact shrinks every*", "orders go to*")
@pytest.mark.parametrize("name", ON_POSTGRESQL)
def test_on_postgresql(name: str, postgres: PostgresServer) -> None:
    run_sequence(ON_POSTGRESQL[name], postgres)


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize("name", ON_BOTH)
def test_steering_from_postgresql(name: str, postgres: PostgresServer) -> None:
    """The copy in each sequence moves the journal to SQLite."""
    run_sequence(ON_BOTH[name], postgres)


@pytest.mark.long
@pytest.mark.parametrize("name", ON_BOTH)
def test_steering_on_sqlite(name: str) -> None:
    run_sequence(ON_BOTH[name], None)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.long if n > 1 else pytest.mark.slow) for n, name in enumerate(ALL)]
)
def test_on_partitions(name: str, postgres: PostgresServer) -> None:
    run_sequence(ALL[name], postgres, partitions=3)
