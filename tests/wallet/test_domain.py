"""What wallets decide."""

from actorkit.testing import given
from examples.wallet.domain import BALANCE_MAX, Deposited, Held, Moved, NotEnoughMoney, Released, Wallet, WalletFull


def test_what_is_held_for_one_transfer_cannot_be_spent_by_another() -> None:
    held = given(Wallet, Deposited(100)).when(lambda wallet: wallet.hold("t-1", -70)).emits(Held("t-1", -70))
    held.and_when(lambda wallet: wallet.hold("t-2", -31)).rejects(NotEnoughMoney)
    held.and_when(lambda wallet: wallet.move("t-2", -31)).rejects(NotEnoughMoney)
    held.and_when(lambda wallet: wallet.post("t-2", "bob", -31)).rejects(NotEnoughMoney)
    held.and_when(lambda wallet: wallet.move("t-2", -30)).emits(Moved("t-2", -30))


def test_room_that_is_held_for_one_transfer_cannot_be_filled_by_another() -> None:
    held = given(Wallet, Deposited(BALANCE_MAX - 100)).when(lambda wallet: wallet.hold("t-1", 70))
    held.and_when(lambda wallet: wallet.deposit(31)).rejects(WalletFull)
    held.and_when(lambda wallet: wallet.deposit(30)).emits(Deposited(30))


def test_what_is_held_moves_when_it_is_confirmed_and_not_before() -> None:
    held = given(Wallet, Deposited(100), Held("t-1", -70))
    held.when(lambda wallet: wallet.confirm("t-1")).emits(Moved("t-1", -70)).state(
        lambda state: (state.balance, state.free, state.holds) == (30, 30, {})
    )
    held.when(lambda wallet: wallet.cancel("t-1")).emits(Released("t-1")).state(
        lambda state: (state.balance, state.free, state.holds) == (100, 100, {})
    )


def test_a_saga_takes_money_back_also_from_who_has_spent_it() -> None:
    spent = given(Wallet, Moved("t-1", 30), Moved("t-2", -30))
    spent.when(lambda wallet: wallet.move_back("t-1", 30)).state(lambda state: state.balance == -30)
