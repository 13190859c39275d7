"""A workflow function computes in the decimal context of its node's start."""

import decimal

import pytest

from actorkit import Run, workflow


@workflow(name="decimals-invoice")
async def invoice(run: Run) -> str:
    cents = decimal.Decimal("2.665").quantize(decimal.Decimal("0.01"))
    decimal.getcontext().rounding = decimal.ROUND_DOWN
    return str(cents)


async def test_neither_a_caller_nor_another_run_changes_the_rounding(actor_system):
    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):
        system = await actor_system()
    with decimal.localcontext(rounding=decimal.ROUND_FLOOR):
        assert [await system.get(invoice, id)() for id in "ab"] == ["2.67", "2.67"]


@pytest.mark.parametrize(("nodes", "cents"), [(decimal.ROUND_HALF_EVEN, "2.67"), (decimal.ROUND_DOWN, "2.66")])
async def test_the_default_context_applies_unless_the_node_has_a_changed_one(actor_system, monkeypatch, nodes, cents):
    with decimal.localcontext(decimal.Context(rounding=nodes)):
        system = await actor_system()
    monkeypatch.setattr(decimal.DefaultContext, "rounding", decimal.ROUND_HALF_UP)
    assert await system.get(invoice, "r")() == cents
