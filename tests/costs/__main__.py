"""Prints the cost of each operation beside its budget. Exits with status 1 if one is more than 5 % over."""

import argparse
import json
import sys

from actorkit import logs
from tests.costs import budgets
from tests.costs.counting import measure
from tests.costs.scenarios import SCENARIOS


def main() -> str | None:
    parser = argparse.ArgumentParser(prog="python -m tests.costs", description=__doc__)
    parser.add_argument("--write", action="store_true", help="store the costs as the new budgets")
    parser.add_argument("--functions", action="store_true", help="list the count of each function, for a diff")
    options = parser.parse_args()
    logs.configure(level="WARNING")
    allowed, costs = budgets.stored(), {}
    for name, scenario in SCENARIOS.items():
        print(name)
        for kind, counts in measure(scenario).items():
            cost = costs.setdefault(name, {})[kind] = round(sum(counts.values()), 2)
            print(f"  {kind:8}{cost:10g}   budget {allowed.get(name, {}).get(kind, 'none')}")
            if options.functions:
                for function, count in sorted(counts.items()):
                    print(f"{count:20g}   {function}")
    if options.write:
        budgets.FILE.write_text(json.dumps(costs, indent=2) + "\n")
        return None
    return budgets.exceeded(costs, allowed) or None


if __name__ == "__main__":
    sys.exit(main())
