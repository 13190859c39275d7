"""Measures total time against the snapshot interval and the number of actors, for actorkit, Ray and plain Python."""

import argparse
import json
import logging
import os
import shutil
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
    parser.add_argument("--ray-python", default=sys.executable, help="the interpreter that has Ray (default: this one)")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    if arguments.output.is_dir():
        parser.error(f"--output must name a file, but {arguments.output} is a directory")
    ray_python = shutil.which(arguments.ray_python)
    if ray_python is None:
        parser.error(f"--ray-python must name an interpreter, but {arguments.ray_python} is not an executable file")
    arguments.output.parent.mkdir(parents=True, exist_ok=True)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    sizes = QUICK if arguments.quick else Sizes()
    results = actorkit.run(measure(sizes, rounds=arguments.rounds, ray_python=os.path.abspath(ray_python)))
    arguments.output.write_text(json.dumps(results, indent=1) + "\n")
    for name, reason in results["missing"].items():
        print(f"{name} is missing: {reason}.", file=sys.stderr)


if __name__ == "__main__":
    main()
