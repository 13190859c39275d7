"""Figures 3 and 4 of a report on event sourcing with Ray, measured again for actorkit, Ray and plain Python.

``python -m bench.report --output FILE.json`` measures, and ``section.section`` renders that file as Markdown.
Start reading in ``workloads``, which defines the requests, and ``driver``, which times them.
"""

import sys

from bench.report import stand_in

# Ray has no build for Python 3.15, which actorkit needs. Ray's driver and each of its workers import this package
# before the examples' rules, so the rules find the stand-in.
if sys.version_info < (3, 15):  # noqa: UP036
    sys.modules["actorkit"] = stand_in
