"""Measures total time against the snapshot interval and the number of actors, for actorkit, Ray and plain Python."""

import argparse
import json
import logging
import sys
from pathlib import Path

import structlog

import actorkit
from bench.report.experiments import QUICK, Sizes, measure


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.report", description=__doc__)
    parser.add_argument("--output", type=Path, required=True, help="the JSON file to write")
    parser.add_argument("--quick", action="store_true", help="use few events and points, to see that everything runs")
    parser.add_argument("--rounds", type=int, default=1, help="the number of runs per point (default: 1)")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    if arguments.output.is_dir():
        parser.error(f"--output must name a file, but {arguments.output} is a directory")
    arguments.output.parent.mkdir(parents=True, exist_ok=True)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    results = actorkit.run(measure(QUICK if arguments.quick else Sizes(), rounds=arguments.rounds))
    arguments.output.write_text(json.dumps(results, indent=1) + "\n")
    for name, reason in results["missing"].items():
        print(f"{name} is missing: {reason}.", file=sys.stderr)


if __name__ == "__main__":
    main()
