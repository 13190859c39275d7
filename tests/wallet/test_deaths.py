"""Transfers whose process dies at each place where something was stored: no cent is lost or made."""

from contextlib import suppress

import pytest

from actorkit import ActorSystem, Rejected
from actorkit.testing import killed_everywhere, to
from actorkit.testing.lives import Part
from examples.wallet.domain import Wallet, Way, transfer
from tests.support.tiers import slow_after

pytestmark = pytest.mark.thorough


async def ann_has_100(system: ActorSystem) -> None:
    await system.get(Wallet, "ann").deposit(100)


async def somebody_cancels(system: ActorSystem) -> None:
    with suppress(Rejected):
        await system.get(transfer, "t").cancel()


async def moved_or_not(system: ActorSystem) -> None:
    """All of it has moved, or nothing, as the run says; and nothing is held."""
    expected = (70, 30)
    try:
        await system.get(transfer, "t").result()
    except Rejected:
        expected = (100, 0)
    accounts = [await system.get(Wallet, name).account() for name in ("ann", "bob")]
    assert tuple(account.balance for account in accounts) == expected
    assert not any(account.holds for account in accounts)


@pytest.mark.parametrize("way", slow_after(1, ["tcc", "saga"]))
@pytest.mark.parametrize("cents", [30, 300])
@pytest.mark.parametrize("meanwhile", [None, somebody_cancels])
def test_a_transfer_is_whole_wherever_its_process_dies(way: Way, cents: int, meanwhile: Part | None) -> None:
    killed_everywhere(
        to(transfer, "t").start("ann", "bob", cents, way),
        before=ann_has_100,
        meanwhile=meanwhile,
        check=moved_or_not,
        entities=[Wallet],
    )
