"""Compares costs with their budgets."""

import json
from pathlib import Path

FILE = Path(__file__).with_name("budgets.json")
GROWTH_MAX = 0.05

Costs = dict[str, dict[str, float]]
"""The calls, lines, commits, reads and stored bytes of each scenario."""


def stored() -> Costs:
    return json.loads(FILE.read_text())


def exceeded(costs: Costs, budgets: Costs) -> str:
    """Names each cost that is more than 5 % over its budget, and the remedy. Empty if there is none."""
    lines = []
    for scenario, kinds in costs.items():
        for kind, cost in kinds.items():
            budget = budgets.get(scenario, {}).get(kind)
            if budget is None:
                lines.append(f"{scenario}: {cost:g} {kind}, and no budget")
            elif cost > round(budget * (1 + GROWTH_MAX), 6):
                lines.append(f"{scenario}: {cost:g} {kind}, more than {GROWTH_MAX:.0%} over the budget of {budget:g}")
    if lines:
        lines.append(
            "`make costs COSTS_ARGS=--functions` shows where the cost goes. If it is needed, run `make budgets`, and "
            "commit tests/costs/budgets.json with a message that says why."
        )
    return "\n".join(lines)
