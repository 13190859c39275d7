"""Prints the scorecard of load control: ``python -m tests.persistence.overload [--seeds 1,2,3] [NAME ...]``.

A name selects the scenarios that begin with it.
"""

import argparse
import sys

from tests.persistence.overload.scenarios import SCENARIOS, play

parser = argparse.ArgumentParser(usage=__doc__)
parser.add_argument("names", nargs="*", default=[""])
parser.add_argument("--seeds", default="1")
options = parser.parse_args()
for name in SCENARIOS:
    if name.startswith(tuple(options.names)):
        for seed in options.seeds.split(","):
            figures = ", ".join(f"{key} {round(value, 1):g}" for key, value in play(name, int(seed)).items())
            sys.stdout.write(f"{name:26} seed {seed}: {figures}\n")
            sys.stdout.flush()
