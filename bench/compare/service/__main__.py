"""Prints some figures of the service's comparison, with this interpreter, and the process ids for a profiler.

The compiled sides have the interpreter of ``make compare``, so compare them with the pure ones only there.
"""

import argparse
import json
import sys
from dataclasses import asdict
from pathlib import Path

from bench.compare.processes import scratch
from bench.compare.service.measuring import QUICK, Plan, measure_plan


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.compare.service", description=__doc__)
    parser.add_argument("changes", nargs="*", metavar="NAME=VALUE", help="of the plan: sides=sql,one rounds=3")
    parser.add_argument("--quick", action="store_true", help="a smoke run")
    parser.add_argument("--standby", action="store_true", help="with a synchronous standby 2 ms away")
    parser.add_argument("--data", type=Path, default=Path("/var/tmp"), help="the databases' directory (%(default)s)")
    arguments = parser.parse_intermixed_args()
    defaults = QUICK if arguments.quick else Plan()
    if arguments.standby:
        defaults = defaults.with_standby()
    plan = asdict(defaults)
    for name, _, value in (change.partition("=") for change in arguments.changes):
        if name not in plan:
            parser.error(f"unknown setting {name!r}; choose from {', '.join(plan)}")
        if not isinstance(plan[name], tuple):
            plan[name] = json.loads(value)
        elif set(value.split(",")) <= set(plan[name]):
            plan[name] = tuple(value.split(","))
        else:
            parser.error(f"unknown {name} {value!r}; choose from {', '.join(plan[name])}")
    with scratch(arguments.data.resolve()) as directory:
        result = measure_plan(Plan(**plan), Path(sys.executable), directory)
    print(f"{result['verified']:,} acknowledged reservations are stored exactly once")


if __name__ == "__main__":
    main()
